"""The callback offers what it offered in the releases."""

import pytest
from tests.promises.interface import RELEASES, broken_promises


@pytest.mark.parametrize("release", RELEASES[3:])
def test_every_released_name_exists_and_takes_the_same_arguments(release):
    assert broken_promises(release, "frameworks") == []
