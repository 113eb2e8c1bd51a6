"""The cursors of a release go on where they are, also if a run has several."""

import pytest
from tests.promises.dealing import LOADERS, check_goes_on
from tests.recordings import GOLDEN

pytestmark = [
    pytest.mark.parametrize("kind", LOADERS),
    pytest.mark.parametrize(
        "recorded", sorted(GOLDEN.glob("version-*/dealing")), ids=lambda path: path.parent.name
    ),
]


@pytest.mark.one_case
def test_a_recorded_cursor_gives_the_same_batches_as_in_its_release(recorded, kind, tmp_path):
    check_goes_on(recorded, kind, tmp_path)
