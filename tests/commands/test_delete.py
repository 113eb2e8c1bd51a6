"""``gradientmail delete`` removes a run whole, nothing else, and never in a node's face."""

import os
import pty
import shutil
import sys
from itertools import count
from pathlib import Path

import numpy as np
import pytest
from tests.commands.histories import evaluate, history, lease, plant
from tests.promises.test_recorded_programs import every_run

import gradientmail as gm
from gradientmail.commands.runs import removal
from gradientmail.core.exchange import layout
from gradientmail.features.admission import liveness
from gradientmail.features.admission.keys import JOBS, job_key
from gradientmail.features.diagnostics.keys import STARTS, start_key
from gradientmail.features.first_upload.keys import UPLOADS, WANTED
from gradientmail.features.job.keys import END, SCALE, out_key, stop_key
from gradientmail.features.queues.keys import (
    Marker,
    Note,
    arrival_key,
    done_key,
    marker_key,
    note_key,
    unit_key,
    unit_start_key,
)
from gradientmail.features.sharding.keys import catalog_key, cursor_key, seed_key
from gradientmail.node.run_keys import FOLDERS

SEED = 1_482_093_377
"""A node's seed has 31 random bits."""


def files(folder="run"):
    found = (path for path in Path(folder).rglob("*") if path.is_file())
    return {str(path.relative_to(folder)) for path in found}


@pytest.fixture(autouse=True)
def pauses(monkeypatch):
    """The command does not sleep. It calls the next of these functions instead, if there is one."""
    actions = []

    async def pause():
        if actions:
            actions.pop(0)()

    monkeypatch.setattr(liveness, "_pause", pause)
    return actions


@pytest.fixture
def typed(monkeypatch):
    """``typed(text)`` makes the input a terminal on which this text was typed."""
    keyboard, terminal = pty.openpty()
    with os.fdopen(terminal) as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        yield lambda text: os.write(keyboard, text.encode())
    os.close(keyboard)


@every_run
def test_nothing_is_left_of_a_run_of_a_release(recorded, cli):
    shutil.copytree(recorded / "run", "run")
    assert cli("delete run --yes").status == 0
    assert list(Path().iterdir()) == []


def test_nothing_is_left_of_any_kind_of_object(cli):
    history(2, live="")
    evaluate({1: 2.0})
    lease("killed", ago=0)
    marker = Marker("a_1f", 1, "shard 1.tar")
    keys = [
        *(END, SCALE, WANTED, f"{UPLOADS}001", JOBS + "a" * 32),
        *(
            job_key("a" * 16, 1),
            start_key(0),
            f"{STARTS}samples/{'a' * 32}.json",
            seed_key(SEED, "a"),
        ),
        *(catalog_key(0), cursor_key("a" * 32, 3, "past"), "gates/0000000002.json"),
        *(stop_key("round", 5), out_key("a"), layout.swept_key(1)),
        *(unit_key("u", 1), done_key("u")),
        *(marker_key(marker), unit_start_key(marker), arrival_key("go", "a")),
        note_key(Note("a", "1f", "a_1f", "read", marker)),
        f".tmp/elsewhere-1-{'a' * 16}",
    ]
    for key in keys:
        plant(key, b"")
    plant(unit_key("u"), b"a")
    plant(done_key("of a fork"), b"-1")
    assert cli("delete run --yes").status == 0
    assert not Path("run").exists()


@pytest.mark.parametrize("name", [None, "late"])
def test_nothing_is_left_of_a_node_that_resumed_and_trained_nothing(name, cli, monkeypatch):
    monkeypatch.setattr("secrets.randbits", lambda _: SEED)
    model = {"w": np.zeros(3, np.float32)}
    creator = gm.Session({"w": np.zeros(3, np.float32)}, "run", learner_id="creator")
    with creator, gm.Session(model, "run", learner_id="first") as session:
        state = session.state_dict()
    with gm.Session(model, "run", learner_id=name) as session:
        session.load_state_dict(state)
    assert seed_key(SEED, session.learner_id) in files()
    assert cli("delete run --yes").status == 0
    assert not Path("run").exists()


def test_other_files_and_the_runs_below_stay(recorded, cli):
    shutil.copytree("run", "original")
    before = files()
    for name in ("fork", "snapshots/best", "blobs/old", "queue", "units"):
        shutil.copytree("original", f"run/{name}")
    for name in ("model.safetensors", ".tmp/mine", "rounds/notes.json", "seeds/0/checkpoint"):
        plant(name, b"my notes")
    for folder in FOLDERS:
        plant(f"{folder}readme.txt", b"my notes")
    for name in ("units/__init__.py", "seeds/42/done", "queue/done/job-17"):
        plant(name, b"")
    plant("queue/done/results.csv", b"step,loss")
    others = files() - before
    assert cli("delete run --yes").status == 0
    assert files() == others
    assert cli("verify run/fork --backend none").status == 0


def test_a_folder_without_a_run_is_left_alone(recorded, cli):
    Path(layout.MANIFEST).write_text('{"name": "my website"}')
    before = files(".")
    assert cli("delete . --yes").status == 1
    assert files(".") == before


@pytest.mark.parametrize("name", ["a", "merge--1"])
@pytest.mark.parametrize("sign", ["heartbeat", "claim"])
def test_a_run_with_a_live_node_is_refused_whatever_its_clock_says(name, sign, cli, pauses):
    history(2, live="")
    lease(name, ago=10**5)
    plant(out_key(name), b"{}")
    key = layout.beat_key(name, 2) if sign == "heartbeat" else layout.claim_key(3, 1)
    pauses += [lambda: None] * 100 + [lambda: plant(key, b"{}")]
    before = files() | {key}
    ended = cli("delete run --yes")
    assert (ended.status, f": {name}." in ended.err, files()) == (1, True, before)


@pytest.mark.parametrize(("answer", "status"), [("Y\n", 0), ("\n", 1), ("no\n", 1), ("\x04", 1)])
def test_only_a_yes_deletes(answer, status, recorded, typed, cli):
    before = files()
    typed(answer)
    assert cli("delete run").status == status
    assert files() == (before if status else set())


def test_without_a_terminal_nothing_is_deleted(recorded, cli):
    before = files()
    ended = cli("delete run")
    assert (ended.status, "--yes" in ended.err, files()) == (2, True, before)


def test_a_node_that_joins_while_the_question_is_open_saves_the_run(
    recorded, typed, cli, monkeypatch
):
    async def agree_slowly(*_):
        lease("late")
        return True

    monkeypatch.setattr("gradientmail.commands.delete._confirm", agree_slowly)
    assert cli("delete run").status == 1
    assert layout.MANIFEST in files()


@pytest.mark.parametrize("rounds", [0, 2])
def test_nodes_refuse_what_an_interruption_leaves_and_a_repetition_deletes_it(
    rounds, cli, monkeypatch
):
    delete = gm.FilesystemMailbox.delete
    model = {name: np.zeros(3, np.float32) for name in "vw"}
    history(rounds, live="")
    plant(END, b"{}")
    whole = files()
    monkeypatch.setattr(removal, "BATCH", 1)

    for attempt in count(1):
        calls = count()

        async def once(box, keys, calls=calls):
            if next(calls) > 1:  # the manifest, and one more
                raise gm.MailboxRefused("interrupted")
            await delete(box, keys)

        with monkeypatch.context() as patch:
            patch.setattr(gm.FilesystemMailbox, "delete", once)
            if cli("delete run --yes").status == 0:
                break
        assert attempt < len(whole)
        assert cli("list run --json").json[0]["state"] == "unreadable"
        with pytest.raises(gm.ProtocolError, match="delete again"):
            gm.Session(model, "run")
    assert attempt == len(whole - {layout.round_key(0)})
    assert not Path("run").exists()


def test_a_full_store_can_lose_a_run_without_rounds(cli, monkeypatch):
    async def full(*_):
        raise OSError("no space left on device")

    history(0, live="")
    monkeypatch.setattr(gm.FilesystemMailbox, "put_if_absent", full)
    assert (cli("delete run --yes").status, files()) == (0, set())
