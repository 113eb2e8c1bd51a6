"""What the observers report of whole runs."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import override

import pytest
import torch
from tests.core.syncer.history import records
from tests.core.syncer.worlds import World, drift, happened, train_until
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import SimulatedNode, train_together

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.events import (
    LearnerMissing,
    ParametersStandStill,
    RoundWaits,
    SnapshotPublished,
    TrainsAlone,
    TrainsWithout,
)
from gradientmail.features.diagnostics.attendance import ALONE
from gradientmail.mailbox.wrapped import Call, WrappedMailbox


def life(node: SimulatedNode, steps: int) -> "asyncio.Task[None]":
    async def run() -> None:
        await node.join()
        await node.train(steps)

    return asyncio.ensure_future(run())


SLOW = {"poll": 5.0, "lease_every": 60.0, "lease_timeout": 120.0}


def idle(node: SimulatedNode, seconds: float) -> "asyncio.Task[None]":
    async def run() -> None:
        await node.join()
        await node.clock.sleep(seconds)

    return asyncio.ensure_future(run())


@pytest.mark.full_size
def test_a_machine_that_does_nothing_for_long_says_so() -> None:
    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2, in_flight=2))
        works = world.node("works", step_seconds=20.0, **SLOW)
        idles = world.node("idles", **SLOW)
        await asyncio.gather(life(works, 70), idle(idles, 1400.0))
        assert {event.learner for event in happened(idles, LearnerMissing)} == {"idles"}
        for node in (works, idles):
            await node.kill()

    run_virtual(main, limit_seconds=5000)


@pytest.mark.full_size
def test_nodes_that_evaluate_in_turn_draw_no_warning() -> None:
    async def evaluating(node: SimulatedNode, first: int) -> None:
        await node.join()
        await node.train(first)
        await node.clock.sleep(50.0)
        await node.train(110 - first)

    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2, in_flight=2))
        nodes = [world.node("a"), world.node("b")]
        await asyncio.gather(evaluating(nodes[0], 20), evaluating(nodes[1], 90))
        assert sum(len(record["participants"]) == 1 for record in records(world.archive)) > 24
        for node in nodes:
            assert happened(node, LearnerMissing) == happened(node, TrainsWithout) == []
            await node.kill()

    run_virtual(main, limit_seconds=500)


class SlowUploads(WrappedMailbox):
    """Deltas take longer to their place than rounds to the next one."""

    @override
    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        if call.operation == "put_if_absent" and call.key.startswith("blobs/snapshots/"):
            await asyncio.sleep(6.0)
        return await act()


@pytest.mark.full_size
def test_uploads_slower_than_rounds_are_reported_where_they_are_the_cause() -> None:
    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2, in_flight=2))
        quick = world.node("quick")
        far = world.node("far", wrap=SlowUploads)
        await asyncio.gather(life(quick, 100), life(far, 100))
        missed = [e for e in happened(far, LearnerMissing) if e.learner == "far"]
        assert "its upload 6 s" in missed[0].why
        assert "session.step" not in missed[0].why  # its figures show that it calls that
        for node in (quick, far):
            await node.kill()

    run_virtual(main, limit_seconds=1000)


def sick(model: object, local_step: int) -> None:
    assert isinstance(model, torch.nn.Module)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.fill_(float("nan"))


def test_a_learner_whose_snapshots_are_all_rejected_is_reported() -> None:
    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2, in_flight=2, quorum_size=2))
        nodes = [world.node("well"), world.node("sick", change=sick)]
        await asyncio.gather(*(life(node, 40) for node in nodes))
        for node in nodes:
            events = happened(node, LearnerMissing)
            assert {event.learner for event in events} == {"sick"}
            assert events[0].rejected == ("zero_steps",)
            assert events[0].rounds[-1] <= 5
        for node in nodes:
            await node.kill()

    run_virtual(main, limit_seconds=500)


def test_a_round_held_up_by_an_idle_learner_is_reported() -> None:
    """With a quorum of two no round closes at all, so that no record can tell."""

    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2, in_flight=2, quorum_size=2))
        idles = world.node("idles")
        works = world.node("works")
        await asyncio.gather(idle(idles, 80.0), life(works, 80))
        assert records(world.archive) == []
        told = [event for node in (works, idles) for event in happened(node, RoundWaits)]
        assert told
        assert told[0].round == 0
        assert told[0].accepted == ("works",)
        assert told[0].missing == ("idles",)
        assert told[0].seconds >= 30 * 0.25
        assert "idles" in str(told[0])
        for node in (works, idles):
            await node.kill()

    run_virtual(main, limit_seconds=500)


def test_a_lone_node_whose_snapshots_cannot_count_is_reported() -> None:
    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2, in_flight=2))
        node = world.node("a", change=sick)
        await asyncio.gather(life(node, 60))
        assert records(world.archive) == []
        event = happened(node, RoundWaits)[0]
        assert (event.accepted, event.rejected, event.missing) == ((), ("a",), ())
        await node.kill()

    run_virtual(main, limit_seconds=500)


@pytest.mark.parametrize("others", [0, 1])
@pytest.mark.one_case
def test_a_node_that_nobody_joins_is_told_so(others: int) -> None:
    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2, in_flight=2, quorum_size=2))
        nodes = [world.node(f"n{i}", change=drift(i)) for i in range(1 + others)]
        await asyncio.gather(*(life(node, 60) for node in nodes))
        assert len(records(world.archive)) > ALONE
        for node in nodes:
            told = [event.learner for event in happened(node, TrainsAlone)]
            assert told == ([] if others else ["n0"])
            await node.kill()

    run_virtual(main, limit_seconds=500)


@pytest.mark.full_size
def test_a_node_is_not_alone_once_another_has_joined_even_without_a_step() -> None:
    """Eight rounds take less here than the time between two listings of leases."""

    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=4))
        nodes = [
            world.node(name, change=drift(0), poll=4.0, step_seconds=0.02)
            for name in ("quick", "slow")
        ]
        for node in nodes:
            await node.join()
        await train_until(nodes[0], lambda: len(records(world.archive)) > ALONE)
        assert happened(nodes[0], TrainsAlone) == []
        for node in nodes:
            await node.kill()

    run_virtual(main, limit_seconds=500)


def stay(_model: object, _local_step: int) -> None:
    """As where the optimizer has the parameters of another model."""


@pytest.mark.parametrize("delta_dtype", [None, "F4"])
@pytest.mark.parametrize("others", [0, 1])
@pytest.mark.one_case
def test_a_model_that_nobody_trains_is_reported(others: int, delta_dtype: str | None) -> None:
    """Only its own node reports it: after all fragments and three rounds, then twice as many."""

    async def main() -> None:
        algorithm = DiLoCo(sync_every=8, fragments=4, quorum_size=1 + others)
        world = World(replace(algorithm, delta_dtype=delta_dtype))
        nodes = [world.node("still", change=stay)]
        nodes += [world.node("well") for _ in range(others)]
        await train_together(nodes, 50)
        told = happened(nodes[0], ParametersStandStill)
        assert [event.rounds for event in told[:3]] == [4, 8, 16]
        assert {event.learner for event in told} == {"still"}
        assert all(happened(node, ParametersStandStill) == [] for node in nodes[1:])

    run_virtual(main, limit_seconds=2000)


def test_a_model_that_moves_evenly_or_is_frozen_in_part_is_not_reported() -> None:
    def shift(model: object, _local_step: int) -> None:
        """The same delta in each round, and one tensor, which is a fragment, that stays."""
        assert isinstance(model, torch.nn.Module)
        with torch.no_grad():
            for name, parameter in model.named_parameters():
                if name != "embed.weight":
                    parameter.add_(0.5)

    async def main() -> None:
        world = World(DiLoCo(sync_every=8, fragments=4, outer_lr=1.0, outer_momentum=0.0))
        node = world.node("even", change=shift)
        await train_together([node], 60)
        assert len(happened(node, SnapshotPublished)) > 20
        assert happened(node, ParametersStandStill) == []

    run_virtual(main, limit_seconds=2000)


@pytest.mark.parametrize(("steps", "poll"), [((4, 7), 0.5), ((40, 75), 1.0)])
@pytest.mark.one_case
def test_waiting_for_a_slower_learners_step_is_no_warning(steps, poll):
    async def main():
        warnings = []
        for gap in 4, 5:
            world = World(DiLoCo(gap, 1, quorum_size=2))
            a, b = (world.node("ab"[i], step_seconds=steps[i], poll=poll) for i in range(2))
            await asyncio.gather(a.join(), b.join())
            await asyncio.gather(a.train(gap + 3), b.train(gap))
            await asyncio.gather(a.kill(), b.kill())
            warnings += [
                event.round for event in a.events + b.events if isinstance(event, RoundWaits)
            ]
        return warnings

    assert run_virtual(main, limit_seconds=5000) == []


def test_a_learner_that_has_left_is_not_missing():
    async def main():
        world = World(DiLoCo(sync_every=4, fragments=2))
        stays = world.node("a", poll=1.0)
        leaves = world.node("b", poll=1.0)
        await asyncio.gather(train_together([stays], 60), train_together([leaves], 20))
        assert len(records(world.archive)) > 25
        assert happened(stays, LearnerMissing) == []

    run_virtual(main, limit_seconds=500)
