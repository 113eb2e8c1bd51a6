"""The cursors of a release go on where they are, and its nodes find those of today."""

import json

import pytest
from tests.promises.dealing import LOADERS, check_goes_on, cursors, read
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


@pytest.mark.one_case
def test_a_new_cursor_has_the_name_that_the_release_looks_for(recorded, kind, tmp_path):
    read(tmp_path, kind)
    expected = json.loads((recorded / "next.json").read_text("utf-8"))[kind]["cursor"]
    assert cursors(tmp_path) == {expected}
