"""The cursors of a release go on where they are, also if a run has several."""

import json
import shutil

import pytest
from tests.promises.dealing import LOADERS, check_goes_on, read
from tests.recordings import GOLDEN

from gradientmail.commands import main

every_loader = pytest.mark.parametrize("kind", LOADERS)


@every_loader
@pytest.mark.parametrize(
    "recorded", sorted(GOLDEN.glob("version-*/dealing")), ids=lambda path: path.parent.name
)
@pytest.mark.one_case
def test_a_recorded_cursor_gives_the_same_batches_as_in_its_release(recorded, kind, tmp_path):
    check_goes_on(recorded, kind, tmp_path)


@every_loader
@pytest.mark.parametrize("forks", [0, 1, 2])
@pytest.mark.one_case
def test_a_run_without_a_catalog_and_its_forks_keep_each_position(forks, kind, tmp_path):
    """Another data set enters the catalog first, and is read in each run."""
    recorded = GOLDEN / "version-0.5.0" / "dealing"
    expected = json.loads((recorded / "next.json").read_text("utf-8"))
    other = "list" if kind == "stream" else "stream"
    run = shutil.copytree(recorded / "run", tmp_path / "run")
    assert read(run, other) == expected[other]["next"][:6]
    for number in range(forks):
        assert main(["fork", str(run), str(run := tmp_path / f"fork-{number}")]) == 0
    assert read(run, kind, 12) == expected[kind]["next"]
    assert read(run, other) == expected[other]["next"][6:]
