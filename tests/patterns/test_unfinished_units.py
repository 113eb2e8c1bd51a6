"""Inside a session, a queue gives out again what a node has not finished."""

import asyncio
from collections import Counter
from contextlib import contextmanager

import numpy as np
import pytest
from tests.patterns.waiting import keys, only_leases_expire_of, started, until

import gradientmail as gm
from gradientmail.mailbox.wrapped import WrappedMailbox
from gradientmail.patterns.shared_queue import shared_queue


def joined(box, name, **options):
    return gm.Session({"w": np.zeros(4, "f4")}, box, learner_id=name, **options)


def queue_of(box, name, count=4):
    units = {f"u{i}": i for i in range(count)}
    return shared_queue(units, mailbox=box, learner_id=name, load=int, prefetch=1)


@contextmanager
def node(box, name, count=4, **options):
    with joined(box, name, **options), queue_of(box, name, count) as units:
        yield units


def all_of(box, name, count=4, **options):
    with node(box, name, count, **options) as units:
        return list(units)


def put(box, objects):
    for key, body in objects.items():
        asyncio.run(box.put_if_absent(key, body))


@pytest.mark.parametrize("heir", ["a", "b"])
def test_leaving_the_block_frees_the_unit_in_hand_and_the_prefetched(heir):
    box = gm.MemoryMailbox()
    with joined(box, "a"), queue_of(box, "a") as units:
        assert [next(units), next(units)] == [0, 1]
        until(lambda: "units/u2" in keys(box))
    assert sorted(all_of(box, heir)) == [1, 2, 3]
    assert all_of(box, "c") == all_of(box, "a") == keys(box, "queue/open/") == []


def test_a_node_waits_for_a_live_holder_and_gets_the_units_that_it_gives_up():
    box = gm.MemoryMailbox()
    with joined(box, "a"):
        with queue_of(box, "a") as units:
            assert next(units) == 0
            until(lambda: "units/u1" in keys(box))
            other = started(lambda: all_of(box, "b"))
            until(lambda: "queue/done/u1" in keys(box))
            assert not other.done()
        assert other.result(90) == [2, 3, 1, 0]


@pytest.mark.parametrize("flushes", [True, False])
@pytest.mark.one_case
def test_a_node_publishes_its_steps_before_it_waits(flushes):
    box = gm.MemoryMailbox()
    options = gm.DiLoCo(300, 3, flush_on_close=flushes)

    def session_of(name):
        model = {key: np.zeros(4, "f4") for key in "xyz"}
        return model, gm.Session(model, box, learner_id=name, algorithm=options)

    def finish_early():
        model, session = session_of("b")
        with session, queue_of(box, "b") as units:
            for _ in units:
                for key in model:
                    model[key] += 1
                session.step(samples=1)
        return model

    with session_of("a")[1], queue_of(box, "a") as held:
        assert next(held) == 0
        until(lambda: "units/u1" in keys(box))
        other = started(finish_early)
        until(lambda: "rounds/0000000002.json" in keys(box))
        assert list(held) == []
    assert [values[0] for values in other.result(90).values()] == [3, 3, 3]


def test_each_unit_of_a_dead_node_goes_to_exactly_one_other():
    """``x``, of version 0.2.0, died with a claim, before one, after a lost one, and when done."""
    box = gm.MemoryMailbox()
    joined(box, "x").close()
    put(box, {f"queue/open/x/0/u{i}": b"" for i in range(4)} | {"queue/done/u3": b""})
    put(box, {"units/u0": b"x", "units/u2": b"without-a-session", "units/u3": b"x"})
    put(box, {"leases/x/0000000001.json": b"{}"})
    times = {"lease_timeout": 0.5, "lease_every": 0.1}
    with only_leases_expire_of("x"):
        lives = [started(lambda name=name: all_of(box, name, **times)) for name in "abc"]
        assert sorted(unit for life in lives for unit in life.result(90)) == [0, 1]


def test_the_units_of_a_node_without_a_session_stay_its_own():
    box = gm.MemoryMailbox()
    with queue_of(box, "a", 2) as units:
        assert next(units) == 0
        until(lambda: "units/u1" in keys(box))
    assert keys(box) == ["units/u0", "units/u1"]
    assert all_of(box, "b") == [2, 3]


def test_a_node_that_the_quorum_needs_does_not_wait():
    box = gm.MemoryMailbox()
    options = {"algorithm": gm.DiLoCo(2, 1, quorum_size=2)}
    with node(box, "a", **options) as units:
        assert next(units) == 0
        until(lambda: "units/u1" in keys(box))
        assert all_of(box, "b") == [2, 3, 1]


def test_the_iterator_ends_with_its_session():
    box = gm.MemoryMailbox()
    with node(box, "a", 1) as held:
        assert next(held) == 0
        with joined(box, "b") as session, queue_of(box, "b", 1) as units:
            waiting = started(lambda: list(units))
            session.close()
            assert waiting.result(90) == []


class Counting(WrappedMailbox):
    def __init__(self, box):
        super().__init__(box)
        self.calls = Counter()

    async def around(self, call, act):
        if call.key.startswith(("units/", "queue/")):
            self.calls[call.operation] += 1
        return await act()


def test_finished_units_cost_a_late_node_no_requests():
    def requests(finished):
        box = gm.MemoryMailbox()
        all_of(box, "a", finished)
        counting = Counting(box)
        assert all_of(counting, "b", finished + 1) == [finished]
        return counting.calls["get"], counting.calls["put_if_absent"], counting.calls["list"] < 20

    assert requests(1) == requests(40)
