"""A wait, a compilation or an evaluation at the start does not stretch later waits."""

import asyncio
from dataclasses import replace

import pytest
from tests.node.history import check_history
from tests.node.worlds import World

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.commands.stop import stop
from gradientmail.events import RoundWaits, TookOver
from gradientmail.run import read_run
from gradientmail.testing.virtual_time import run_virtual


async def pair(algorithm):
    world = World(algorithm)
    options = {"step_seconds": 0.25, "poll": 1.0, "lease_every": 30.0, "lease_timeout": 120.0}
    a, b = (world.node(name, **options) for name in "ab")
    await a.join()
    await asyncio.sleep(0.5)
    await b.join()
    return world, a, b


async def train(node, before, pause, after):
    await node.train(before)
    await asyncio.sleep(pause)
    await node.train(after)


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize("before", [0, 1])
def test_a_pause_at_the_first_step_is_not_in_the_step_time(before, resumes):
    async def main():
        _, a, b = await pair(DiLoCo(48, 4))
        if resumes:
            await b.train(5)
            a.learner.resume(b.learner.counts())
        await train(a, before, 60, 3)
        await asyncio.gather(a.kill(), b.kill())
        return a.learner.step_seconds

    assert run_virtual(main, limit_seconds=5000) == pytest.approx(0.25)


@pytest.mark.parametrize("period", [2, 4, 16, 64, 128])
def test_pauses_that_set_the_pace_are_in_the_step_time(period):
    async def main():
        _, a, b = await pair(DiLoCo(48, 4))
        times = []
        for step in range(384):
            await train(a, 0, {0: 20, period // 2: 1.2}.get(step % period, 0), 1)
            times.append(a.learner.step_seconds)
        await asyncio.gather(a.kill(), b.kill())
        return sum(times[-period:]) / period

    assert run_virtual(main, limit_seconds=5000) == pytest.approx(0.25 + 21.2 / period, rel=0.01)


@pytest.mark.parametrize("warmup", [0, 10])
def test_a_pause_does_not_lengthen_the_wait_for_an_idle_learner(warmup):
    async def main():
        world, a, b = await pair(DiLoCo(48, 4, sync_warmup=warmup))
        await train(a, 1, 25, 1500)
        await asyncio.gather(a.kill(), b.kill())
        return max(one["grace_seconds"] for one in check_history(world.archive))

    assert run_virtual(main, limit_seconds=5000) == pytest.approx(12 * 0.25 + 3, abs=0.5)


@pytest.mark.parametrize(("before", "after"), [(0, 20), (0, 50), (1, 50), (0, 200)])
def test_a_pause_does_not_delay_a_takeover(before, after):
    async def main():
        _, a, b = await pair(DiLoCo(48, 4))
        await asyncio.gather(*(train(node, before, 600, after) for node in (a, b)))
        _, name = await a.node.exchange.last_claim(a.node.watch.next_round)
        closer, follower = (a, b) if name == "a" else (b, a)
        await closer.kill()
        follower.events.clear()
        await follower.train(600)
        await follower.kill()
        return [one.after_seconds for one in follower.events if isinstance(one, TookOver)]

    assert run_virtual(main, limit_seconds=5000) == [pytest.approx(30, abs=2)]


@pytest.mark.parametrize(("before", "after"), [(1, 2), (0, 22)])
def test_a_pause_does_not_delay_the_warning_about_a_dead_learner(before, after):
    async def main():
        _, a, b = await pair(DiLoCo(24, 2, quorum_size=2))
        await asyncio.gather(*(train(node, before, 25, after) for node in (a, b)))
        await b.kill()
        await a.train(200)
        await a.kill()
        return [one.seconds for one in a.events if isinstance(one, RoundWaits)]

    assert run_virtual(main, limit_seconds=5000) == [pytest.approx(30, abs=2)]


@pytest.mark.parametrize("pause", [0, 20])
def test_a_wait_at_the_start_does_not_shorten_the_notice_of_a_stop(pause):
    async def main():
        node = World(DiLoCo(10, 1)).node("a", step_seconds=0.02, poll=0.02)
        await node.join()
        await train(node, 0, pause, 105)
        exchange = node.node.exchange
        said = await stop(exchange, read_run(await exchange.manifest()))
        await node.kill()
        return int(said.split()[-1]) - node.learner.rounds_seen

    assert 15 <= run_virtual(main, limit_seconds=5000) <= 18  # three seconds are 15 rounds


@pytest.mark.parametrize(("saved_at", "seconds"), [(2, 0.25), (10, 0.25), (60, 21.1075)])
def test_only_an_early_checkpoints_step_time_is_taken_for_a_pause(saved_at, seconds):
    async def main():
        _, a, b = await pair(DiLoCo(48, 4))
        await b.train(saved_at)
        a.learner.resume(replace(b.learner.counts(), step_seconds=26.0))
        await a.train(3)
        await asyncio.gather(a.kill(), b.kill())
        return a.learner.step_seconds

    assert run_virtual(main, limit_seconds=5000) == pytest.approx(seconds)


@pytest.mark.parametrize("later", [3, 5, 10, 14, 17])
def test_the_longer_of_two_first_pauses_is_not_in_the_runs_estimate(later):
    async def main():
        world, a, b = await pair(DiLoCo(48, 4))
        await asyncio.gather(train(a, 1, 120, 150), train(b, 1, 120 + later, 80))
        await asyncio.gather(a.kill(), b.kill())
        return max(one["estimates"]["step"] for one in check_history(world.archive))

    assert run_virtual(main, limit_seconds=5000) == pytest.approx(0.25)


@pytest.mark.parametrize("startup", [0, 5])
@pytest.mark.parametrize(("saved", "grace"), [(15.0, 3), (0.25, 12 * 0.25 + 3)])
def test_a_snapshot_right_after_a_resume_reports_a_saved_step_but_no_pause(saved, grace, startup):
    async def main():
        world, a, b = await pair(DiLoCo(48, 4))
        counts = replace(a.learner.counts(), local_step=11, since_published=11, step_seconds=saved)
        a.learner.resume(counts)
        await train(a, 0, startup, 800)
        await asyncio.gather(a.kill(), b.kill())
        return check_history(world.archive)[0]["grace_seconds"]

    assert run_virtual(main, limit_seconds=5000) == pytest.approx(grace, abs=0.5)


@pytest.mark.parametrize("options", [{}, {"overlap_steps": 0, "flush_on_close": True}])
@pytest.mark.parametrize("leaver", [0, 1])
@pytest.mark.parametrize("before", [3, 9, 15, 33])
@pytest.mark.parametrize("pause", [117, 297])
def test_an_evaluation_does_not_hide_that_a_node_has_left(pause, before, leaver, options):
    async def main():
        world, *nodes = await pair(DiLoCo(12, 2, quorum_size=2, **options))
        leaves, stays = nodes[leaver], nodes[1 - leaver]
        training = asyncio.ensure_future(train(stays, before, pause, 300))
        await train(leaves, before, pause, 4)
        await leaves.close()
        rounds = world.archive.rounds()
        await asyncio.sleep(10)
        rounds = world.archive.rounds() - rounds
        await training
        await stays.kill()
        return rounds

    assert run_virtual(main, limit_seconds=5000) >= 2
