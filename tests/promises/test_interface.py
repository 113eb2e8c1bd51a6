"""What a release offered is still offered, and takes the same arguments."""

import pytest
from tests.promises.interface import RELEASES, broken_promises, described, lacking


@pytest.mark.parametrize("release", RELEASES)
def test_every_released_name_and_flag_exists_and_takes_the_same_arguments(release):
    assert broken_promises(release) == []


def test_the_comparison_notices_a_changed_interface():
    def before(a, b=1, *, c): ...

    def more(a, b=1, d=2, *, c=3): ...

    def reordered(a, c, *, b=1): ...

    def demanding(a, b=1, *, c, d): ...

    found = [lacking(described(before), described(now)) for now in (more, reordered, demanding)]
    assert found == [None, "its arguments have another order or default", "it needs a new argument"]
