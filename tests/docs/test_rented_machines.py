"""The script of "Three rented machines" trains, and the page's commands read its run."""

import re
import shlex
from pathlib import Path

import torch
from tests.docs.pages import ROOT, SETUP, snippets

from gradientmail.commands import main

PAGE = (ROOT / "docs/rented-machines.md").read_text("utf-8")
ENDING = "Get an alert, export the model and shut down"


def test_the_script_trains_and_the_commands_work(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GRADIENTMAIL_MAILBOX", "run")
    monkeypatch.setenv("GRADIENTMAIL_NODE", "a")
    blocks = snippets("docs/rented-machines.md")
    exec(SETUP + blocks["Prepare the job"][0], names := {})
    assert names["session"].progress == 1

    page = PAGE.replace("ssh://a/~/run", "run")
    pattern = r"^(?:\$ )?\s*gradientmail ((?:status|export|report) [^>&\n]*)"
    commands = dict.fromkeys(map(str.strip, re.findall(pattern, page, re.MULTILINE)))
    assert [main(shlex.split(command)) for command in commands] == [0] * 4
    shown = capsys.readouterr().out
    assert re.search(r"^held_out_loss .* \(the global weights at", shown, re.MULTILINE)
    assert re.search(r"^a +finished", shown, re.MULTILINE)
    assert Path("run.html").exists()

    exec(SETUP + blocks[ENDING][0], loaded := {})
    assert torch.equal(loaded["model"][0].weight, names["model"][0].weight)
