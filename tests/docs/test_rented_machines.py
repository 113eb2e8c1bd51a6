"""The script of "Three rented machines" trains, and the page's commands read its run."""

import re
import shlex
import sys
from pathlib import Path
from unittest.mock import Mock

from tests.docs.pages import ROOT, SETUP, snippets

from gradientmail.commands import main


def test_the_script_trains_and_the_commands_work(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["train.py", "run", "a"])
    monkeypatch.setitem(sys.modules, "wandb", Mock())
    (code,) = snippets("docs/rented-machines.md")["Prepare the job"]
    exec(SETUP + code, names := {})
    assert names["session"].progress == 1
    assert names["tracker"].log.called

    page = (ROOT / "docs/rented-machines.md").read_text("utf-8").replace("ssh://a/~/run", "run")
    commands = dict.fromkeys(re.findall(r"^\$ gradientmail (.*)", page, re.MULTILINE))
    assert [main(shlex.split(command)) for command in commands] == [0, 0, 0]
    shown = capsys.readouterr().out
    assert re.search(r"^held_out_loss .* \(the commit at", shown, re.MULTILINE)
    assert re.search(r"^a +finished", shown, re.MULTILINE)
    assert Path("model.safetensors").exists()
