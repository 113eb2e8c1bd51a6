"""A stream whose cursor a release has stored goes on without skipping."""

import json
import random
import shutil

import pytest
from tests.promises.reading import BEGUN, PROGRAMS, life
from tests.recordings import GOLDEN

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")


@pytest.fixture(autouse=True)
def _seeded_nodes(monkeypatch):
    monkeypatch.setattr("secrets.randbits", random.Random(0).getrandbits)


@pytest.mark.parametrize("name", BEGUN)
@pytest.mark.parametrize("release", ["0.5.0", "0.6.0"])
@pytest.mark.one_case
def test_a_cursor_goes_on_without_skipping(release, name, tmp_path):
    begun = GOLDEN / f"version-{release}" / "reading" / name.replace(" ", "-")
    run = shutil.copytree(begun / "run", tmp_path / "run")
    rows = json.loads((begun / "first.json").read_text("utf-8"))["rows"]
    rows += life(PROGRAMS[name], run, 20)["rows"] + life(PROGRAMS[name], run, 70)["rows"]
    if name == "mixture":
        assert set(range(280)) <= set(rows)
    else:  # the second pass ends in the order in which it began, and the third has a new one
        second = rows[240:480]
        third = rows[480:]
        assert sorted(second) == sorted(third) == list(range(240))
        assert second != third
