"""The speedup in the rounds' records, against what simulated nodes really did."""

import asyncio
import json
from dataclasses import replace

import pytest
from tests.core.syncer.worlds import World, happened
from tests.simulator.virtual_time import run_virtual

import gradientmail as gm
from gradientmail import events
from gradientmail.commands.base import find_run
from gradientmail.commands.runs.conditions import conditions_of
from gradientmail.commands.runs.problems import problems_of
from gradientmail.commands.runs.state import read_status
from gradientmail.core.syncer.publisher import Publisher
from gradientmail.events.speedup import Speedup
from gradientmail.features.timing.loop_load import LoopLoad
from gradientmail.node.records import ExtendedExchange, ExtendedSnapshot

BATCH = 8


def world_of(steps, **options):
    options = {"sync_every": 20, "fragments": 2, "sync_warmup": 0} | options
    return World(gm.DiLoCo(flush_on_close=True, total_samples=BATCH * steps, **options))


async def take_part(node, *, late=0.0, pause=0.0, most=10**9):
    """Train until the run's end. A ``pause`` follows every hundredth step."""
    await node.clock.sleep(late)
    await node.join()
    while not node.learner.run_state().stopping and node.learner.counts.step < most:
        await node.train(1)
        if node.learner.counts.step % 100 == 0:
            await node.clock.sleep(pause)
    await node.close()


def after(world, *parts):
    """The run's status after each list of ``parts`` in turn, and the seconds that they took."""

    async def main():
        began = asyncio.get_running_loop().time()
        for together in parts:
            await asyncio.gather(*(part() for part in together))
        seconds = asyncio.get_running_loop().time() - began
        exchange = ExtendedExchange(world.archive)
        now = world.nodes[0].clock.wall()
        return await read_status(exchange, await find_run(exchange, ""), now), seconds

    return run_virtual(main, limit_seconds=10**5)


def test_a_slow_and_a_late_node_are_compared_with_the_fastest():
    world = world_of(1000)
    status, seconds = after(
        world,
        [
            lambda: take_part(world.node("usual", step_seconds=1.5)),
            lambda: take_part(world.node("slow", step_seconds=3.0)),
            lambda: take_part(world.node("late", step_seconds=1.0), late=200),
        ],
    )
    speedup = status.speedup
    made = sum(node.learner.counts.step for node in world.nodes)
    merged = sum(each.merged for node in world.nodes for each in node.learner.counts.fragments) / 2
    assert speedup.fastest == "late"
    assert speedup.seconds_alone == pytest.approx(1000, rel=0.01)
    assert speedup.seconds == pytest.approx(seconds, rel=0.02)
    assert speedup.factor == pytest.approx(1000 / 600, rel=0.05)  # 200 steps, then 2 a second
    assert speedup.repeated == pytest.approx(1 - 1000 / made, abs=0.003)
    assert speedup.dropped == pytest.approx(1 - merged / made, abs=0.003)
    assert speedup.repeated > 0.005
    assert speedup.dropped > 0.01
    assert speedup.job_intervals == speedup.intervals == pytest.approx(status.round / 2, abs=2)
    assert problems_of(status, 0.0) == []


def test_one_machine_would_not_have_the_backgrounds_work(monkeypatch):
    """A step takes a second, and each round of ten steps stalls the loop for two more."""
    monkeypatch.setattr(LoopLoad, "stall", lambda *_: 2.0)
    world = world_of(1000)
    nodes = [lambda x=x: take_part(world.node(x, step_seconds=1.2)) for x in "ab"]
    status, seconds = after(world, nodes)
    assert status.speedup.factor == pytest.approx(1000 / seconds, rel=0.03)
    assert status.speedup.waiting == pytest.approx(1 / 6, abs=0.02)


@pytest.mark.full_size
def test_pauses_count_once_and_the_time_between_two_jobs_not_at_all():
    world = world_of(1200)

    def job(**options):
        return [lambda x=x: take_part(world.node(x), pause=50, **options) for x in "ab"]

    status, seconds = after(world, job(most=50), job(late=5000))
    assert status.speedup.seconds == pytest.approx(seconds - 5000, rel=0.02)
    assert status.speedup.seconds_alone == pytest.approx(1200 + 5 * 50, rel=0.02)


@pytest.mark.full_size
def test_a_node_that_waits_for_every_round_loses_that_time():
    world = world_of(1000, overlap_steps=0, quorum_size=2)

    async def wait_in_steps(node):
        """A session's ``step`` waits itself, which the simulator does outside it."""
        await node.join()
        note_wait = node.learner.note_wait

        def noting(seconds):
            note_wait(seconds)
            node.learner._busy += seconds

        node.learner.note_wait = noting
        while not node.learner.run_state().stopping:
            await node.train(1)
        await node.close()

    status, seconds = after(
        world,
        [
            lambda: wait_in_steps(world.node("a")),
            lambda: wait_in_steps(world.node("b", step_seconds=8.0)),
        ],
    )
    made = sum(node.learner.counts.step for node in world.nodes)
    assert status.speedup.waiting == pytest.approx(1 - made / (seconds + seconds / 8), abs=0.03)
    assert status.speedup.waiting > 0.25
    assert "of their time" in problems_of(status, 0.0)[0].text


@pytest.mark.parametrize(("steps", "most"), [(240, 10**9), (240, 40), (1600, 40)])
def test_a_job_of_few_sync_intervals_is_named_before_its_end(steps, most):
    world = world_of(steps)
    status, _ = after(world, [lambda x=x: take_part(world.node(x), most=most) for x in "abcd"])
    assert status.speedup.job_intervals == pytest.approx(steps / 4 / 20, rel=0.15)
    notices = [each.text for each in problems_of(status, 0.0) if each.is_notice]
    assert ["fewer nodes" in text for text in notices] == [True] * (steps == 240)


def test_two_nodes_that_are_nearly_twice_as_fast_get_no_advice():
    world = world_of(160)
    nodes = [lambda x=x: take_part(world.node(x, step_seconds=3.0)) for x in "ab"]
    status, _ = after(world, nodes)
    assert "speedup in steps 1.9" in status.speedup.sentences()[0]
    assert status.speedup.job_intervals < 5
    assert problems_of(status, 0.0) == []


@pytest.mark.parametrize(
    ("figures", "fact"),
    [
        ({"waiting": 0.4, "seconds": 20, "seconds_alone": 24}, None),  # it shows no speedup yet
        ({"waiting": 0.3, "seconds_alone": 370}, None),
        ({"dropped": 0.503}, None),  # it shows that "up to 50% needs no action"
        ({"waiting": 0.4}, "40% of their time"),
        ({"dropped": 0.7, "seconds_alone": 390}, "70% of the steps"),
    ],
)
def test_advice_agrees_with_the_figures_beside_it(figures, fact):
    usual = {"seconds": 200, "seconds_alone": 240, "nodes": 2, "waiting": 0, "dropped": 0}
    speedup = Speedup(fastest="a", repeated=0, intervals=50, job_intervals=50, **usual | figures)
    advice = list(conditions_of(speedup))
    assert [fact in text for text in advice] == [True] * (fact is not None)
    assert not any("connection" in text or "mailbox" in text for text in advice)  # none is measured


@pytest.mark.parametrize(("steps", "is_shown"), [(200, False), (600, True)])
def test_a_run_of_under_three_minutes_shows_no_factor(steps, is_shown):
    world = world_of(steps)
    status, _ = after(world, [lambda x=x: take_part(world.node(x)) for x in "ab"])
    assert ("speedup in steps 1.9" in status.speedup.sentences()[0]) == is_shown


def test_there_is_no_figure_for_one_node_or_with_an_older_version(monkeypatch):
    world = world_of(100)
    assert after(world, [lambda: take_part(world.node("a"))])[0].speedup is None
    record = Publisher._record
    monkeypatch.setattr(
        Publisher,
        "_record",
        lambda *given: (
            replace(found, timesheet=None) if (found := record(*given)).learner == "b" else found
        ),
    )
    world = world_of(100)
    assert after(world, [lambda x=x: take_part(world.node(x)) for x in "ab"])[0].speedup is None


def test_an_absurd_timesheet_does_not_spoil_its_snapshot():
    world = world_of(40)
    after(world, [lambda: take_part(world.node("a"))])
    stored = json.loads(world.archive.ever["snapshots/0000000000/a.json"][0])
    assert ExtendedSnapshot.from_bytes(json.dumps(stored).encode()).timesheet.speed == BATCH
    stored["timesheet"]["speed"] = 1e300
    assert ExtendedSnapshot.from_bytes(json.dumps(stored).encode()).timesheet is None


def test_a_killed_process_and_its_successor_count_as_one_node():
    async def main():
        world = world_of(10**6)
        a, old, new = (world.node(name, lease_timeout=600) for name in ("a", "b-1", "b-2"))
        await asyncio.gather(a.join(), old.join())
        await asyncio.gather(a.train(40), old.train(40))
        await old.kill()
        await new.join()
        await asyncio.gather(a.train(200), new.train(200))
        await asyncio.gather(a.kill(), new.kill())
        return {x.learners for node in (a, new) for x in happened(node, events.TrainingProgress)}

    assert max(run_virtual(main, limit_seconds=6000)) == 2
