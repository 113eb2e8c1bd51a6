"""Each test runs in a folder of its own, and calls the command as a shell would."""

import json
import shlex
import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest
from tests.recordings import GOLDEN

from gradientmail.commands import main


@dataclass(frozen=True)
class Ended:
    status: int
    out: str
    err: str

    @property
    def json(self):
        return json.loads(self.out)


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("gradientmail.commands.verify.PAUSE_SECONDS", 0.0)


@pytest.fixture
def cli(capsys, monkeypatch):
    """``cli("status run --json")`` runs that command line in this process."""
    monkeypatch.setattr("gradientmail.commands.runs.overview.SECOND_LOOK_SECONDS", 0.0)

    def call(line):
        capsys.readouterr()
        try:
            status = main(shlex.split(line))
        except SystemExit as ended:
            status = ended.code
        return Ended(status, *capsys.readouterr())

    return call


@pytest.fixture
def recorded():
    """The folder ``run``, with nine rounds of which nothing was swept."""
    return Path(shutil.copytree(GOLDEN / "f32-default", "run"))
