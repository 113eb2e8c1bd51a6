"""Loss and speed, as computed from records."""

import asyncio
from dataclasses import replace

import pytest
from tests.core.syncer.history import record
from tests.core.syncer.worlds import World
from tests.simulator.virtual_time import run_virtual

from gradientmail import DiLoCo
from gradientmail.core.syncer.polling.run_poller import seen
from gradientmail.events import TrainingProgress
from gradientmail.features.diagnostics.curves import samples_per_second
from gradientmail.node.records import ExtendedParticipant


def test_a_seen_round_has_the_mean_loss_by_samples():
    a = ExtendedParticipant("a", 1, 1, 1, 1.0, metrics=(("loss", 1.0),))
    b = ExtendedParticipant("b", 1, 1, 3, 9.0, metrics=(("loss", 5.0),))
    assert seen(replace(record(0, "a"), participants=(a, b))).loss == 4.0
    assert seen(record(0, "a")).loss is None


def test_a_restarted_learner_has_no_negative_speed():
    records = [
        replace(
            record(r, "a"),
            participants=(ExtendedParticipant("a", step, 1, 8, 64.0),),
            closed_at=r + 1,
        )
        for r, step in enumerate([1000, 1010, 10, 20])
    ]
    assert samples_per_second(records) == [None, 80, None, 80]


def test_the_rounds_after_a_stall_show_no_spike():
    """The learner makes 10 steps a second, also while a dead closer holds up two rounds."""
    closings = [(1, 10), (2, 20), (32, 30), (32.1, 40), (32.2, 322), (33.2, 332)]
    records = [
        replace(
            record(r, "a"), participants=(ExtendedParticipant("a", step, 1, 8, 64.0),), closed_at=at
        )
        for r, (at, step) in enumerate(closings)
    ]
    assert samples_per_second(records)[1:] == pytest.approx([80, 2.7, 5.3, 80, 80], abs=0.1)


def test_a_run_that_stands_still_does_not_repeat_its_last_speed():
    async def main():
        node = World(DiLoCo(sync_every=4, fragments=2)).node("a")
        await node.join()
        await node.train(20)
        await asyncio.sleep(300)
        await node.close()
        return [event.round for event in node.events if isinstance(event, TrainingProgress)]

    rounds = run_virtual(main, limit_seconds=2000)
    assert rounds
    assert rounds == sorted(set(rounds))


def test_a_restarted_node_reports_only_rounds_since_it_joined():
    async def main():
        world = World(DiLoCo(sync_every=4, fragments=2))
        first = world.node("a", step_seconds=0.5, samples=1000)
        await first.join()
        await first.train(40)
        await first.close()
        earlier = world.archive.rounds()
        node = world.node("a", step_seconds=10, samples=1)
        await node.join()
        await node.train(10)
        await node.close()
        return earlier, [event for event in node.events if isinstance(event, TrainingProgress)]

    earlier, reports = run_virtual(main, limit_seconds=2000)
    assert reports[0].round >= earlier
    assert max(report.samples_per_second or 0 for report in reports) == pytest.approx(0.1, rel=0.2)
