"""One number tells a node that a run is newer than itself, and one package knows older ones."""

import json
import re
import time
from pathlib import Path

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.utils.formats import FORMAT

PACKAGE = Path(gm.__file__).parent
PUBLISHED = gm.DiLoCo(2, 1, 1, overlap_steps=0, momentum_warmup=0)


def train(run, algorithm=None, steps=4):
    model = {"w": np.ones(3, np.float32)}
    with gm.Session(model, run, algorithm=algorithm) as session:
        for _ in range(steps):
            model["w"] *= 0.9
            session.step(samples=1)


def rewrite(file, change):
    record = json.loads(file.read_bytes())
    change(record)
    file.unlink()
    file.write_text(json.dumps(record))


@pytest.mark.parametrize(("algorithm", "number"), [(None, FORMAT), (PUBLISHED, None)])
def test_a_run_and_its_rounds_carry_the_format_unless_it_is_the_published_one(
    algorithm, number, tmp_path
):
    train(tmp_path, algorithm)
    manifest = json.loads((tmp_path / "manifest.json").read_bytes())
    record = json.loads((tmp_path / "rounds/0000000000.json").read_bytes())
    assert (manifest["algorithm"].get("format"), record.get("format")) == (number, number)


def test_a_node_refuses_a_newer_run(tmp_path):
    train(tmp_path)
    rewrite(tmp_path / "manifest.json", lambda found: found["algorithm"].update(format=FORMAT + 1))
    with pytest.raises(gm.ProtocolError, match="upgrade"):
        train(tmp_path)


def test_a_node_refuses_a_run_that_a_newer_version_has_continued(tmp_path):
    train(tmp_path)
    rewrite(max(tmp_path.glob("rounds/*")), lambda found: found.update(format=FORMAT + 1))
    with pytest.raises(gm.ProtocolError, match="upgrade"):
        train(tmp_path)


def test_a_node_stops_once_a_newer_version_commits(tmp_path):
    train(tmp_path, gm.DiLoCo(1000, 1, flush_on_close=True))
    last = json.loads((tmp_path / "rounds/0000000000.json").read_bytes())
    text = json.dumps(last | {"round": 1, "version": 2, "format": FORMAT + 1})

    def train_on(session):
        while True:
            session.step(samples=1)
            time.sleep(0.01)

    model = {"w": np.ones(3, np.float32)}
    with pytest.raises(gm.ProtocolError, match="upgrade"), gm.Session(model, tmp_path) as session:  # noqa: PT012
        (tmp_path / "rounds/0000000001.json").write_text(text.replace("0000000000", "0000000001"))
        train_on(session)


def test_only_the_upgrade_package_names_a_release():
    release = re.compile(r"(?<![\d.])0\.(0\.1|([1-9]|1\d)\.0)(?![\d]|\.\d)")
    files = [file for file in PACKAGE.rglob("*.py") if file.parent.name != "upgrade"]
    assert [str(file) for file in files if release.search(file.read_text("utf-8"))] == []
