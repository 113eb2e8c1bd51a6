"""Every command and function takes an address with ``~``, and says if it holds no run."""

from pathlib import Path

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.commands import main


def model():
    return {"weight": np.zeros(8, np.float32)}


@pytest.fixture(autouse=True)
def _at_home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("kind", [str, Path])
def test_a_tilde_is_the_home_folder(kind):
    first = kind("~/runs/first")
    weights = model()
    with gm.Session(weights, first) as session:
        weights["weight"] += 1
        session.step(samples=1)
        gm.align(model(), first)
    assert Path("home/runs/first/manifest.json").exists()
    gm.status(first)
    gm.report(first)
    gm.export(first, "~/model.safetensors")
    gm.fork(first, kind("~/runs/second"))
    assert len(gm.list(kind("~/runs"))) == 2
    assert main(["verify", "~/runs/second"]) == 0
    gm.delete(first)
    assert [path.name for path in Path("home/runs").iterdir()] == ["second"]
    assert not Path("~").exists()


@pytest.mark.parametrize(
    "call",
    [
        gm.status,
        gm.report,
        gm.stop,
        gm.delete,
        lambda address: gm.export(address, "model.safetensors"),
        lambda address: gm.fork(address, "new"),
        lambda address: gm.align(model(), address),
    ],
)
def test_a_missing_folder_holds_no_run(call):
    with pytest.raises(gm.ProtocolError, match="runs/second"):
        call("runs/second")
    assert list(Path().iterdir()) == []
