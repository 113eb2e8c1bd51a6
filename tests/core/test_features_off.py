"""With the published options, rounds enter only the features that the code tour calls always on."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

TOUR = Path(__file__).parents[2] / "docs" / "code-tour.md"
MOST_FUNCTIONS = 760
"""The budget of a steady round, with room for a late snapshot. Lower it as rounds get simpler."""


@pytest.fixture(scope="module")
def entered(tmp_path_factory):
    """The file and the name of each function that steady rounds enter."""
    command = [sys.executable, Path(__file__).with_name("traced_rounds.py")]
    folder = tmp_path_factory.mktemp("trace")
    output = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, text=True, check=True)
    return [tuple(line.split()) for line in output.stdout.splitlines()]


def test_rounds_enter_just_the_features_that_are_always_on(entered):
    _, _, rest = TOUR.read_text(encoding="utf-8").partition("| always on |")
    table, _, _ = rest.partition("\n\n")
    always_on = set(re.findall(r"^\| `(\w+)` \|", table, flags=re.MULTILINE))
    paths = {Path(file) for file, _ in entered}
    features = {
        path.parts[1]
        for path in paths
        if path.parts[0] == "features" and path.stem not in ("fields", "keys")
    }
    assert features == always_on


def test_the_core_merges_and_spaces_the_snapshots(entered):
    names = {name for _, name in entered}
    assert {"UpdateRule.merge", "UpdateRule.outer_step", "SnapshotTimer.gap"} <= names
    assert len(entered) <= MOST_FUNCTIONS
