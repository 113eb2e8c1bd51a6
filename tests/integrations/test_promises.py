"""The callbacks offer what they offered in the releases."""

import pytest
from tests.promises.interface import RELEASES, broken_promises


@pytest.mark.parametrize("release", RELEASES[1:])
def test_every_name_is_there_and_takes_what_it_took(release):
    assert broken_promises(release, "trainers") == []
