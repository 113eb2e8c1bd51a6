"""Runs, commands and processes over both clouds."""

import copy
import json
import pickle
import re
import subprocess
import sys

import numpy as np
import pytest
from obstore.store import MemoryStore
from tests.lasting_runs import leave_lasting_run
from tests.mailbox.s3.boxes import get, keys, put
from tests.processes.fleet import Fleet, check_folder

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.mailbox.urls import cloud_address


@pytest.mark.full_size
def test_a_run_from_a_folder_goes_on_and_outlives_a_kill(url, tmp_path, capsys):
    with Fleet(tmp_path / "before") as fleet:
        fleet.start("a", 4)
        fleet.ended("a")
        before = check_folder(fleet.root)
    plain = cloud_address(url).connect(60)  # copies as any other program would
    for path in filter(lambda entry: entry.is_file(), fleet.root.rglob("*")):
        plain.put(path.relative_to(fleet.root).as_posix(), path)

    with Fleet(tmp_path, url) as fleet:
        fleet.start("a")
        fleet.start("b")
        fleet.joined("a")
        fleet.joined("b")
        fleet.until_rounds(fleet.rounds() + 2)
        victim, survivor = "ba" if fleet.closer() == "b" else "ab"
        fleet.kill(victim)
        killed_at = fleet.rounds()
        fleet.until_rounds(killed_at + 4)
        fleet.kill(survivor)
        fleet.mirror()
    records = check_folder(fleet.root)
    assert records[: len(before)] == before
    assert [participant["learner"] for participant in records[killed_at + 3]["participants"]] == [
        survivor
    ]
    assert main(["verify", url]) == 0, capsys.readouterr().out


def test_the_doctor_finds_the_store_fit_and_leaves_it_unchanged(url, sized, capsys, monkeypatch):
    monkeypatch.setattr("gradientmail.commands.stores.checks.RACES", sized(1, 6))
    sizes = ["--large", sized("1", "64"), "--keys", sized("20", "1100"), "--samples", "2"]
    run = ["--nodes", "8", "--params", "350M", "--sync-every", "200", "--step-seconds", "0.5"]
    run += ["--precision", "none", "--commit-precision", "none"]
    assert main(["doctor", url, "--json", *sizes, *run]) == 0
    findings = {x["check"]: x for x in json.loads(capsys.readouterr().out)["findings"]}
    # Ten times 1.4 GB in each 100 s are 84,672 GB in a week, at $0.023.
    assert "$1,947" in findings.pop("soft-delete")["detail"]
    states = {check: finding["state"] for check, finding in findings.items()}
    assert set(states.values()) == {"ok"}
    assert {"create once", "many keys", "large object"} <= set(states)
    assert cloud_address(url).connect().list().collect() == []


def test_only_the_node_that_creates_a_run_warns_of_soft_delete(url, cloud):
    events = []
    model = {"w": np.zeros(250_000, "f4")}
    for _ in range(2):
        options = {"algorithm": gm.DiLoCo(2, 1), "learner_id": "a", "callbacks": [events.append]}
        leave_lasting_run(gm.Session(model, url, **options))
    (caution,) = (event for event in events if isinstance(event, gm.events.MailboxCaution))
    # 1 MB in each minute are 10.08 GB in a week. A commit stores twice that.
    assert re.findall(r"\$[\d.]+", caution.detail) == ["$0.46", "$0.23"]
    assert ("gs://tests --clear" if cloud == "google" else "-name account ") in caution.advice


@pytest.mark.parametrize("cloud", ["google"])
def test_copies_reach_the_same_objects(url):
    own = gm.CloudMailbox(cloud_address(url).connect())
    assert put(own, "a", b"1")
    for box in own, gm.open_mailbox(url):
        assert keys(box) == ["a"]
        assert get(pickle.loads(pickle.dumps(box)), "a") == get(copy.deepcopy(box), "a") == b"1"


def test_wrong_arguments_and_a_missing_extra_are_named(monkeypatch):
    with pytest.raises(TypeError, match="open_mailbox"):
        gm.CloudMailbox("gs://bucket/run")
    with pytest.raises(ValueError, match="max_concurrency"):
        gm.CloudMailbox(MemoryStore(), max_concurrency=0)
    monkeypatch.setitem(sys.modules, "obstore.store", None)
    with pytest.raises(gm.MissingExtra, match="obstore"):
        gm.open_mailbox("gs://bucket/run?endpoint=http://127.0.0.1:9")


FORKS_AND_EXITS = """
import asyncio, os, signal, sys
import numpy as np
import gradientmail as gm
from gradientmail.mailbox import bucket

bucket.APART_SECONDS = 0
box = gm.open_mailbox(sys.argv[1])

def list_in_a_child():
    if not (child := os.fork()):
        signal.alarm(60)
        try:
            print(asyncio.run(box.list("")), flush=True)
        except gm.MailboxRefused:
            print("refused", flush=True)
        sys.exit(3)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 3

list_in_a_child()
model = {"w": np.zeros(2**18, np.float32)}
session = gm.Session(
    model, algorithm=gm.DiLoCo(2, 1), mailbox=box, poll_interval=0.02, callbacks=()
).__enter__()
list_in_a_child()
while session.rounds_seen < 2:
    model["w"] += 1
    session.step(samples=1)
sys.exit(7)
"""


@pytest.mark.parametrize("cloud", ["google"])
@pytest.mark.full_size
def test_a_program_may_fork_and_exit_with_an_open_session(url):
    command = [sys.executable, "-Wignore::DeprecationWarning", "-c", FORKS_AND_EXITS, url]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, timeout=200)
    assert (ended.returncode, ended.stdout.split()) == (7, ["[]", "refused"]), ended.stderr


CHILDREN_USE_OBSTORE = """
import asyncio, os, signal, sys
import gradientmail as gm
from gradientmail.mailbox.urls import cloud_address

signal.alarm(60)
box = gm.open_mailbox(sys.argv[1])
asyncio.run(box.get("a"))
for _ in range(3):
    if not os.fork():
        signal.alarm(1)
        try:
            cloud_address(sys.argv[1]).connect().get("a")
        finally:
            os._exit(0)
for _ in range(3):
    os.wait()
print(asyncio.run(box.get("a")))
"""


@pytest.mark.parametrize("cloud", ["google"])
@pytest.mark.full_size
def test_the_parent_goes_on_after_forked_children_have_used_obstore(url):
    command = [sys.executable, "-Wignore::DeprecationWarning", "-c", CHILDREN_USE_OBSTORE, url]
    assert subprocess.check_output(command, text=True) == "None\n"
