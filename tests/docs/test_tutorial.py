"""The tutorial, step by step: two nodes train, survive a kill, stop, and export their model."""

import json
import re
import shlex
import signal
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from tests.docs.pages import ROOT, snippets
from tests.forked import script

import gradientmail as gm
from gradientmail.commands import main


def rounds():
    """The learners of each round."""
    records = (json.loads(x.read_bytes()) for x in sorted(Path().glob("runs/first/rounds/*.json")))
    return ["".join(part["learner"] for part in record["participants"]) for record in records]


@pytest.mark.full_size
def test_the_tutorial_works_step_by_step(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (code,) = snippets("docs/tutorial.md")["The script"]
    (train := tmp_path / "train.py").write_text(code)
    page = (ROOT / "docs/tutorial.md").read_text("utf-8")
    status, stop, export, report = map(
        shlex.split, re.findall(r"^\$ gradientmail (.*)", page, re.MULTILINE)
    )

    with script(train, "a") as a, script(train, "b") as b:
        a.until(lambda: "ab" in rounds())
        main(status)
        assert "runs/first: the run is training" in capsys.readouterr().out
        assert a.kill() == -signal.SIGKILL
        before = len(rounds())
        b.until(lambda: "b" in rounds()[before:])
        before = len(rounds())
        with script(train, "a") as again:
            again.until(lambda: "ab" in rounds()[before:])
            assert main(stop) == 0
            assert [again.wait(), b.wait()] == [4, 4]
            assert "as gradientmail stop asked" in again.stderr

    assert [main(export), main(report)] == [0, 0]
    exported = load_file("model.safetensors")
    arrays = {name: torch.zeros_like(tensor).numpy() for name, tensor in exported.items()}
    assert gm.align(arrays, "runs/first") == len(rounds()) - 1
    assert all((exported[name].numpy() == array).all() for name, array in arrays.items())
