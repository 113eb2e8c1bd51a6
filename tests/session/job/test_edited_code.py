"""A run that no node trains refuses code that has never trained in it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

TRAIN = """\
import sys
import numpy as np
import gradientmail as gm
from task import target

weights = np.zeros(2, np.float32)
algorithm = gm.DiLoCo.auto(total_samples=40, sync_every=1, fragments=1, overlap_steps=0)
options = {"restart": "restart" in sys.argv, "poll_interval": 0.01, "lease_every": 0.2}
with gm.Session({"w": weights}, sys.argv[1], algorithm=algorithm, **options) as session:
    while not session.stopping:
        weights += 0.1 * (target() - weights)
        session.step(samples=1)
        if "waits" in sys.argv:
            print(flush=True)
            sys.stdin.read()
        if "killed" in sys.argv:
            import os
            os._exit(9)
        if "whole" not in sys.argv:
            break
"""
TASK = "def target():\n    return 1\n"


class Project:
    """A script that imports a module of its own."""

    def __init__(self, folder, task=TASK):
        self.folder = folder
        folder.mkdir()
        (folder / "train.py").write_text(TRAIN)
        (folder / "task.py").write_bytes(task.encode())

    def command(self, *words):
        return [sys.executable, self.folder / "train.py", self.folder.parent / "run", *words]

    def run(self, *words):
        environment = os.environ | {"PYTHONDONTWRITEBYTECODE": "1"}
        return subprocess.run(
            self.command(*words), capture_output=True, text=True, check=False, env=environment
        )


@pytest.mark.parametrize("ending", ["breaks", "killed"])
def test_an_edit_is_refused_by_its_files_name_until_it_is_called_a_restart(tmp_path, ending):
    project = Project(tmp_path / "project")
    project.run(ending)
    Path(project.folder, "task.py").write_text(TASK.replace("1", "2"))
    refused = project.run()
    assert refused.returncode == 1
    assert "RunConfigMismatch" in refused.stderr
    assert "task.py" in refused.stderr
    assert "waiting" not in refused.stderr
    assert project.run("restart").returncode == 0
    assert project.run().returncode == 0  # this code has trained now


def test_comments_line_endings_and_the_projects_place_are_no_edit(tmp_path):
    Project(tmp_path / "here").run()
    saved_on_windows = "\ufeff# Déjà vu\r\n\r\ndef target():\r\n\treturn 1  # one"
    assert Project(tmp_path / "there", saved_on_windows).run("whole").returncode == 0


def test_other_code_beside_a_live_node_is_only_logged(tmp_path):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(Project(tmp_path / "here").command("waits"), **pipes) as first:
        first.stdout.readline()
        other = Project(tmp_path / "there", TASK.replace("1", "2"))
        with subprocess.Popen(other.command("waits"), stderr=subprocess.PIPE, **pipes) as second:
            line = next(line for line in second.stderr if b"although" in line or b"Error" in line)
            second.kill()
        first.kill()
    assert b"the code of task" in line
