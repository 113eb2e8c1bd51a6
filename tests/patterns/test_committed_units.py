"""A unit counts once its steps are in commits, wherever its queue was opened."""

import logging
import multiprocessing
from contextlib import suppress

import numpy as np
import pytest
from tests.patterns.test_unfinished_units import all_of, queue_of
from tests.patterns.waiting import keys, started, until

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.session.session import worker_of

EXACT = gm.DiLoCo(10, 2, overlap_steps=0, outer_lr=1.0, outer_momentum=0.0)


class Node:
    """Each parameter counts the steps."""

    def __init__(self, box, name="a", algorithm=EXACT):
        self.model = {key: np.zeros(4, "f4") for key in "xy"}
        self.session = gm.Session(self.model, box, learner_id=name, algorithm=algorithm)

    def train(self, steps):
        for _ in range(steps):
            for values in self.model.values():
                values[:] += 1
            self.session.step(samples=1)


def rest(box, count, name="b"):
    with Node(box, name, None).session, queue_of(box, name, count) as units:
        return sorted(units)


def test_a_crash_frees_the_read_units_whose_steps_no_commits_hold(monkeypatch):
    monkeypatch.setattr("gradientmail.session.main_worker.ABANDON_SECONDS", 60.0)
    node = Node(box := gm.MemoryMailbox())
    with suppress(MemoryError), node.session, queue_of(box, "a") as units:
        for steps in (10, 12, 2):  # the last commits hold steps 15 and 20
            next(units)
            node.train(steps)
        assert next(units) == 3
        until(lambda: keys(box, "queue/done/"))
        raise MemoryError
    assert rest(box, 4) == [1, 2, 3]


@pytest.mark.parametrize("name", ["a", "reader"])
def test_a_queue_opened_before_its_session_counts_units_by_the_commits(name):
    with queue_of(box := gm.MemoryMailbox(), name, 6) as units:
        until(lambda: keys(box, "units/"))
        with (node := Node(box)).session:
            for _ in range(3):
                next(units)
                node.train(3)
    assert rest(box, 6) == [2, 3, 4, 5]


def test_a_second_session_gets_the_unit_that_the_first_broke_off():
    with queue_of(box := gm.MemoryMailbox(), "a") as units:
        with Node(box).session:
            assert next(units) == 0
        with Node(box).session:
            assert sorted(units) == [0, 1, 2, 3]


def test_a_failure_before_the_session_opens_loses_no_unit():
    with suppress(MemoryError), queue_of(box := gm.MemoryMailbox(), "a") as units:
        next(units)
        raise MemoryError
    assert sorted(all_of(box, "b")) == [0, 1, 2, 3]


def serve(folder, pipe):
    with queue_of(folder, "worker", 5) as units:
        while pipe.recv():
            pipe.send(next(units, None))


@pytest.fixture
def worker(tmp_path):
    """Asks a child process for its next unit."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    (child := context.Process(target=serve, args=(tmp_path, theirs))).start()

    def ask():
        ours.send(True)
        return ours.recv()

    yield ask
    child.kill()
    child.join()


def test_a_workers_units_are_lent_to_the_node_of_its_parent(worker, tmp_path):
    assert worker() == 0  # a trainer may start its workers before the session
    with (node := Node(tmp_path)).session:
        assert worker() == 1
        until(lambda: node.train(1) or (tmp_path / "queue/done/u0").exists())
        assert worker() == 2  # the last batches of unit 1 are still in the loader
    assert rest(tmp_path, 5) == [1, 2, 3, 4]


@pytest.mark.full_size
def test_a_worker_leaves_the_rest_to_a_node_that_trains(worker, tmp_path):
    with (
        Node(tmp_path, "work").session,
        (other := Node(tmp_path, "b")).session,
        queue_of(tmp_path, "b", 5) as units,
    ):
        held = next(units)
        read = started(lambda: list(iter(worker, None)))
        until(lambda: other.train(1) or read.done())
    assert sorted([held, *read.result()]) == [0, 1, 2, 3, 4]
    assert rest(tmp_path, 5) == [held]


@pytest.mark.full_size
def test_a_long_wait_loses_no_steps_and_draws_no_warning(caplog, monkeypatch):
    box = gm.MemoryMailbox()

    def wait():
        with (node := Node(box, "b", None)).session, queue_of(box, "b", 2) as units:
            for _ in units:
                node.train(7)  # the first fragment is in flight, and has newer steps

    with (slow := Node(box, algorithm=gm.DiLoCo(10, 2))).session, queue_of(box, "a", 1) as held:
        next(held)
        waiting = started(wait)
        until(lambda: "queue/done/u1" in keys(box))
        gm.align(committed := {key: np.zeros(4, "f4") for key in "xy"}, box)
        assert [array[0] for array in committed.values()] == pytest.approx([7, 7], abs=0.3)
        monkeypatch.setattr("gradientmail.features.diagnostics.attendance.PAUSE_SECONDS", 0)
        until(lambda: slow.train(1) or slow.session.rounds_seen > 24)
        assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
        assert list(held) == []
    waiting.result(90)


@pytest.mark.full_size
def test_a_fork_has_finished_the_units_of_its_state(tmp_path):
    old, new, third = (str(tmp_path / name) for name in ("old", "new", "third"))
    with (node := Node(old)).session, queue_of(old, "a") as units:
        for unit in units:
            node.train(10)  # two rounds
            until(lambda n=unit: len(list(tmp_path.glob("old/queue/done/*"))) == n)
    # Round 5 counts the steps of the third unit, and round 7 those of the last.
    assert main(["fork", old, new, "--round", "6"]) == main(["fork", new, third]) == 0
    assert rest(new, 4) == rest(third, 4) == [3]


def test_a_unit_whose_steps_the_commits_have_dropped_is_given_out_again():
    box = gm.MemoryMailbox()
    run = gm.DiLoCo(10, 1, overlap_steps=0, quorum_size=1)
    model = {key: np.zeros(4, "f4") for key in "xy"}
    options = {"algorithm": run, "carry": 0}
    with (
        gm.Session(model, box, learner_id="slow", **options) as slow,
        queue_of(box, "slow") as units,
    ):
        assert next(units) == 0
        for _ in range(5):
            slow.step(samples=1)
        with (quick := Node(box, "quick", run)).session:
            quick.train(20)
        until(lambda: worker_of(slow).shared_state.arrivals)
        slow.step(samples=1)  # the others' commit replaces these steps
        assert next(units) == 1
        for _ in range(40):
            slow.step(samples=1)
        next(units)
    assert rest(box, 2) == [0]
