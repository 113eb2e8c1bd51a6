"""A job with a length refuses code that its run does not know."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

import gradientmail as gm

TRAIN = """\
import sys
import numpy as np
import gradientmail as gm
from task import target

if "loads" in sys.argv:
    print(flush=True)
    sys.stdin.readline()
weights = np.zeros(2, np.float32)
algorithm = gm.DiLoCo.auto(total_samples=40, sync_every=1, fragments=1, overlap_steps=0)
options = {"restart": "restart" in sys.argv, "poll_interval": 0.01, "lease_every": 0.2}
options["changes"] = ["code"] * ("code" in sys.argv)
if "endless" in sys.argv:
    algorithm = gm.DiLoCo(sync_every=1, fragments=1)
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
        return [sys.executable, "-B", self.folder / "train.py", self.folder.parent / "run", *words]

    def run(self, *words):
        return subprocess.run(self.command(*words), capture_output=True, text=True, check=False)

    def edit(self):
        Path(self.folder, "task.py").write_text(TASK.replace("1", "2"))

    def start(self, word):
        """Return the process once it ``loads`` its data, or ``waits`` after a step."""
        process = subprocess.Popen(
            self.command(word), stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        process.stdout.readline()
        return process


@pytest.mark.parametrize("ending", ["breaks", "killed", "whole"])
def test_an_edit_is_refused_until_one_start_states_it(tmp_path, ending):
    project = Project(tmp_path / "project")
    project.run(ending)
    assert "versions" not in str(gm.status(tmp_path / "run"))
    project.edit()
    refused = project.run("restart")
    assert refused.returncode == 1
    assert "task.py has other code" in refused.stderr
    assert 'changes=["code"]' in refused.stderr
    assert "delete" in refused.stderr
    assert project.run("restart", "code").returncode == 0
    assert project.run("restart").returncode == 0
    assert "several versions of task" in str(gm.status(tmp_path / "run"))


def test_comments_docstrings_line_endings_and_the_projects_place_are_no_edit(tmp_path):
    Project(tmp_path / "here").run()
    saved_on_windows = "\ufeff# Déjà vu\r\n\r\ndef target():\r\n\t'One.'\r\n\treturn (1)  # one"
    assert Project(tmp_path / "there", saved_on_windows).run("whole").returncode == 0


def test_other_code_is_refused_beside_a_live_node(tmp_path):
    with Project(tmp_path / "here").start("waits") as first:
        refused = Project(tmp_path / "there", TASK.replace("1", "2")).run()
        first.kill()
    assert "task.py has other code" in refused.stderr


def test_a_run_without_a_length_takes_any_code(tmp_path):
    project = Project(tmp_path / "project")
    project.run("endless")
    project.edit()
    assert project.run("endless").returncode == 0
    assert "several versions of task" in str(gm.status(tmp_path / "run"))


@pytest.mark.parametrize("case", ["generated", "tracked", "ignored project"])
def test_only_a_file_that_git_ignores_beside_the_script_does_not_count(tmp_path, case):
    project = Project(tmp_path / "project")
    subprocess.run(["git", "init", "-q", project.folder], check=True)
    if case == "tracked":
        subprocess.run(["git", "-C", project.folder, "add", "task.py"], check=True)
    Path(project.folder, ".gitignore").write_text(
        "*.py" if case == "ignored project" else "task.py"
    )
    project.run()
    project.edit()
    assert project.run().returncode == (case != "generated")


def test_an_edit_while_the_first_node_loads_is_not_taken_for_its_code(tmp_path):
    project = Project(tmp_path / "project")
    with project.start("loads") as first:
        project.edit()
    assert first.returncode == 0
    assert "task.py was edited while an earlier node started" in project.run().stderr
    assert project.run("code").returncode == 0


def test_an_edit_while_a_later_node_loads_neither_refuses_it_nor_becomes_known(tmp_path):
    project = Project(tmp_path / "project")
    project.run()
    with project.start("loads") as second:
        project.edit()
    assert second.returncode == 0
    assert "task.py has other code" in project.run().stderr


def test_a_run_of_0_12_0_still_knows_its_code(tmp_path):
    project = Project(tmp_path / "project")
    project.run()
    [stored] = (tmp_path / "run").glob("starts/jobs/*/*.json")
    revision = json.loads(stored.read_text())
    revision["job"]["code"] = {"task": ["e5d38807"]}
    stored.unlink()
    stored.write_text(json.dumps(revision))
    assert "other code" in Project(tmp_path / "other", TASK.replace("1", "2")).run().stderr
    assert project.run().returncode == 0
    assert "versions" not in str(gm.status(tmp_path / "run"))
