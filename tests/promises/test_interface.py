"""What a release offered is still offered, and takes the same arguments."""

import pytest
from tests.promises.interface import RELEASES, broken_promises, described, lacking


@pytest.mark.parametrize("release", RELEASES)
def test_every_name_and_flag_is_there_and_takes_what_it_took(release):
    assert broken_promises(release) == []


def test_a_change_would_be_noticed():
    def before(a, b=1, *, c): ...

    def more(a, b=1, d=2, *, c=3): ...

    def reordered(a, c, *, b=1): ...

    def demanding(a, b=1, *, c, d): ...

    found = [lacking(described(before), described(now)) for now in (more, reordered, demanding)]
    assert found == [None, "its arguments have another order or default", "it needs a new argument"]
