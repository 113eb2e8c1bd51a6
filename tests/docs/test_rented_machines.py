"""The script of "Three rented machines" trains, and the page's commands read its run."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from tests.docs.pages import ROOT, SETUP, snippets

from gradientmail.commands import main

PAGE = (ROOT / "docs/rented-machines.md").read_text("utf-8")
ENDING = "Get an alert, export the model and shut down"


def shell(text, folder, **programs):
    """Run the page's block that has ``text``, with these programs. Return their command lines."""
    blocks = re.findall(r"^```sh\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    (block,) = [each for each in blocks if text in each]
    for name, body in programs.items():
        (folder / name).write_text(f'#!/bin/sh\necho {name} "$@" >> calls\n{body}\n')
        (folder / name).chmod(0o755)
    (folder / "job").mkdir()
    environment = os.environ | {"PATH": f"{folder}:{os.environ['PATH']}", "ALERT_URL": "phone"}
    start = "if [ -e job/node.sh ]; then sh job/node.sh run a; fi"
    subprocess.run(["sh", "-c", block + start], cwd=folder, env=environment, check=True)
    return (folder / "calls").read_text().splitlines()


def test_the_script_trains_and_the_commands_work(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["train.py", "run", "a"])
    monkeypatch.setitem(sys.modules, "wandb", Mock())
    blocks = snippets("docs/rented-machines.md")
    exec(SETUP + blocks["Prepare the job"][0], names := {})
    assert names["session"].progress == 1
    assert names["tracker"].log.called

    page = PAGE.replace("ssh://a/~/run", "run")
    pattern = r"^(?:\$ )?\s*gradientmail ((?:status|export|report) [^>&\n]*)"
    commands = dict.fromkeys(map(str.strip, re.findall(pattern, page, re.MULTILINE)))
    assert [main(shlex.split(command)) for command in commands] == [0] * 5
    shown = capsys.readouterr().out
    assert re.search(r"^held_out_loss .* \(the commit at", shown, re.MULTILINE)
    assert re.search(r"^a +finished", shown, re.MULTILINE)
    assert Path("run.html").exists()

    exec(SETUP + blocks[ENDING][0], loaded := {})
    assert torch.equal(loaded["model"][0].weight, names["model"][0].weight)


@pytest.mark.parametrize(("failures", "starts"), [(0, 1), (2, 3), (100, 5)])
def test_a_node_is_started_until_it_succeeds_and_five_times_at_most(failures, starts, tmp_path):
    python = f'[ "$(grep -c python calls)" -gt {failures} ]'
    calls = shell("for attempt", tmp_path, python=python, sleep="")
    assert calls.count("python job/train.py run a") == starts


@pytest.mark.parametrize(("failing", "shutdowns"), [("none", 3), ("status", 0), ("export", 0)])
def test_the_machines_stay_on_without_an_export_and_the_alert_always_comes(
    failing, shutdowns, tmp_path
):
    calls = shell("poweroff", tmp_path, gradientmail=f'[ "$1" != {failing} ]', ssh="", curl="")
    assert len([call for call in calls if call.endswith("poweroff")]) == shutdowns
    assert calls[-1].endswith("@status.txt phone")
