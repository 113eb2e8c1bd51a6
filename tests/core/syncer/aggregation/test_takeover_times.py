"""A pause or a slow link neither sets off a takeover nor delays one."""

import asyncio
from typing import Literal

import pytest
import torch
from tests.core.syncer.history import check_history
from tests.core.syncer.worlds import World, happened
from tests.simulator.store import Connection
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import SimulatedNode

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.core.exchange import layout
from gradientmail.events import (
    LeaseRenewed,
    RoundCommitted,
    TookOver,
)
from gradientmail.mailbox.wrapped import WrappedMailbox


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


@pytest.mark.parametrize("warmup", [0, 10])
@pytest.mark.one_case
def test_a_pause_does_not_lengthen_the_wait_for_an_idle_learner(warmup):
    async def main():
        world, a, b = await pair(DiLoCo(48, 4, sync_warmup=warmup))
        await train(a, 1, 25, 200)
        await asyncio.gather(a.kill(), b.kill())
        return max(record["grace_seconds"] for record in check_history(world.archive))

    assert run_virtual(main, limit_seconds=5000) == pytest.approx(12 * 0.25 + 3, abs=0.5)


@pytest.mark.parametrize(("before", "after"), [(0, 40), (1, 50), (30, 30)])
@pytest.mark.one_case
def test_a_pause_does_not_delay_a_takeover(before, after):
    async def main():
        _, a, b = await pair(DiLoCo(48, 4))
        await asyncio.gather(*(train(node, before, 200, after) for node in (a, b)))
        _, name = await a.node.exchange.last_claim(a.node.poller.next_round)
        closer, follower = (a, b) if name == "a" else (b, a)
        await closer.kill()
        follower.events.clear()
        await follower.train(200)
        await follower.kill()
        return [event.after_seconds for event in follower.events if isinstance(event, TookOver)]

    assert run_virtual(main, limit_seconds=5000) == [pytest.approx(30, abs=2)]


@pytest.mark.parametrize("options", [{}, {"overlap_steps": 0, "flush_on_close": True}])
@pytest.mark.parametrize("leaver", [0, 1])
@pytest.mark.parametrize("before", [3, 9, 15, 33])
@pytest.mark.parametrize("pause", [117, 297])
@pytest.mark.one_case
def test_an_evaluation_does_not_hide_that_a_node_has_left(pause, before, leaver, options):
    async def main():
        world, *nodes = await pair(DiLoCo(12, 2, quorum_size=2, **options))
        leaves = nodes[leaver]
        stays = nodes[1 - leaver]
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


def test_the_patience_of_close_covers_a_first_round_on_a_slow_link() -> None:
    class Slow(WrappedMailbox):
        async def around(self, call, act):
            if call.operation == "put_if_absent" and call.key.startswith(prefixes):
                async with link:
                    await asyncio.sleep(15)
            return await act()

    async def main() -> None:
        node = World(DiLoCo(sync_every=4, fragments=2)).node("a", wrap=Slow)
        await node.join()
        await node.train(4)
        began = asyncio.get_running_loop().time()
        while node.node.poller.next_round == 0:
            await asyncio.sleep(1)
            assert asyncio.get_running_loop().time() - began < node.shared_state.max_wait
        await node.kill()

    link = asyncio.Lock()
    prefixes = ("blobs/snapshots/", "blobs/rounds/")
    run_virtual(main, limit_seconds=2000)


@pytest.mark.full_size
def test_followers_wait_while_the_closer_downloads_all_deltas() -> None:
    class Slow(WrappedMailbox):
        """One link for a node's payloads, each of which takes 10 s."""

        link = None

        async def around(self, call, act):
            is_payload = call.key.startswith(("blobs/snapshots/", "blobs/rounds/"))
            if is_payload and call.operation in ("put_if_absent", "get"):
                self.link = self.link or asyncio.Lock()
                async with self.link:
                    await asyncio.sleep(10)
            return await act()

    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=1, quorum_size=12))
        nodes = [world.node(f"n{number}", wrap=Slow, poll=0.5) for number in range(12)]
        await asyncio.gather(*(node.join() for node in nodes))
        await asyncio.gather(*(node.train(4) for node in nodes))
        began = asyncio.get_running_loop().time()
        while nodes[-1].node.poller.next_round == 0:
            await asyncio.sleep(1)
            assert all(
                asyncio.get_running_loop().time() - began < n.shared_state.max_wait for n in nodes
            )
        assert [event for node in nodes for event in happened(node, TookOver)] == []
        await asyncio.gather(*(node.kill() for node in nodes))

    run_virtual(main, limit_seconds=4000)


def test_one_slow_upload_does_not_delay_the_takeover_of_a_run_that_knows_its_pace() -> None:
    class Hiccup(WrappedMailbox):
        async def around(self, call, act):
            if call.operation == "put_if_absent" and "blobs/snapshots/0000000008/" in call.key:
                await asyncio.sleep(25)
            return await act()

    async def main() -> None:
        node = World(DiLoCo(sync_every=8, fragments=8)).node("a", wrap=Hiccup)
        await node.join()
        while node.learner.rounds_seen < 9:
            await node.train(1)
        assert node.shared_state.max_wait < 15 + 60
        await node.kill()

    run_virtual(main, limit_seconds=2000)


@pytest.mark.full_size
def test_the_slow_round_of_a_large_fragment_is_not_taken_over_in_later_periods() -> None:
    class Slow(WrappedMailbox):
        async def around(self, call, act):
            blob = layout.parse_blob_key(call.key)
            if blob and blob.kind != "init" and blob.index % 8 == 0 and call.operation != "delete":
                await asyncio.sleep(10)
            return await act()

    async def main() -> None:
        world = World(DiLoCo(sync_every=8, fragments=8))
        models = {name: torch.nn.ParameterList([torch.zeros(2) for _ in range(8)]) for name in "ab"}
        nodes = [
            world.node(n, wrap=Slow, poll=0.5, step_seconds=0.1, model=models[n]) for n in "ab"
        ]
        await asyncio.gather(*(node.join() for node in nodes))
        training = asyncio.gather(*(node.train(10**6) for node in nodes))
        await asyncio.sleep(300)
        assert nodes[0].node.poller.next_round > 40
        training.cancel()
        await asyncio.gather(training, return_exceptions=True)
        assert [event for node in nodes for event in happened(node, TookOver)] == []
        await asyncio.gather(*(node.kill() for node in nodes))

    run_virtual(main, limit_seconds=4000)


ROUND = 60.0
TIMEOUT = 120.0


def now() -> float:
    """Virtual seconds."""
    return asyncio.get_running_loop().time()


def by_role(nodes: list[SimulatedNode], role: Literal["closer", "learner"]) -> SimulatedNode:
    """The node that closed the newest round, or another."""
    newest = [max((e.round for e in happened(n, RoundCommitted)), default=-1) for n in nodes]
    closer = nodes[newest.index(max(newest))]
    return closer if role == "closer" else next(node for node in nodes if node is not closer)


async def beats_late_in_a_round(
    world: World, nodes: list[SimulatedNode], role: Literal["closer", "learner"]
) -> tuple[SimulatedNode, float]:
    """Wait until a node of this role beats when a round is almost due; that round's start."""
    rounds = 0
    began = now()
    beats = dict.fromkeys(range(len(nodes)), 0)
    while True:
        await asyncio.sleep(0.5)
        if world.archive.rounds() != rounds:
            rounds = world.archive.rounds()
            began = now()
        counts = {i: len(happened(node, LeaseRenewed)) for i, node in enumerate(nodes)}
        fresh = {i for i in counts if counts[i] != beats[i]}
        beats = counts
        if fresh and rounds > 6 and now() - began > 0.75 * ROUND:
            node = by_role(nodes, role)
            if nodes.index(node) in fresh:
                return node, began


async def next_commit(world: World) -> None:
    """Wait for the next commit."""
    before = world.archive.rounds()
    while True:
        await asyncio.sleep(0.5)
        if world.archive.rounds() != before:
            return


@pytest.mark.parametrize("role", ["closer", "learner"])
@pytest.mark.full_size
def test_a_node_that_dies_with_a_fresh_beat_delays_a_round_by_one_lease_timeout(
    role: Literal["closer", "learner"],
) -> None:
    """Its beat must be noticed by the time the round is due, and its end when that runs out."""

    async def main() -> None:
        world = World(DiLoCo(sync_every=12, fragments=2, in_flight=2, quorum_size=2))
        nodes = []
        for name, every in (("a", 59.1), ("b", 57.3)):
            node = world.node(
                name,
                step_seconds=10.0,
                poll=1.0,
                lease_every=every,
                lease_timeout=TIMEOUT,
                connection=Connection(latency_seconds=0.05),
            )
            await node.join()
            nodes.append(node)
            await asyncio.sleep(7)
        training = [asyncio.ensure_future(node.train(2000)) for node in nodes]
        victim, began = await beats_late_in_a_round(world, nodes, role)
        training[nodes.index(victim)].cancel()
        await victim.kill()
        await next_commit(world)
        # Ten seconds: what a round may be late by without surprise, and a few polls.
        assert now() - began - ROUND <= TIMEOUT + 10
        for task in training:
            task.cancel()
        for node in nodes:
            if node is not victim:
                await node.kill()

    run_virtual(main, limit_seconds=20_000)


@pytest.mark.full_size
def test_a_pause_in_training_does_not_delay_noticing_a_dead_node() -> None:
    """After it a round is expected to take long; a lease that has run out is noticed all the same.

    A quarter of an hour without a step, as in a notebook; the node dies some rounds later.
    """

    async def main() -> None:
        world = World(DiLoCo(sync_every=10, fragments=2, quorum_size=2))
        nodes = [
            world.node(name, poll=1.0, lease_every=60.0, lease_timeout=TIMEOUT) for name in "ab"
        ]
        for node in nodes:
            await node.join()

        async def life(node: SimulatedNode, steps: int) -> None:
            await node.train(60)
            await asyncio.sleep(900)
            await node.train(steps)

        survivor = asyncio.ensure_future(life(nodes[0], 10**6))
        await life(nodes[1], 20)
        await nodes[1].kill()
        killed = now()
        rounds = world.archive.rounds()
        await next_commit(world)
        if now() - killed < 10:  # one was under way
            await next_commit(world)
        assert world.archive.rounds() <= rounds + 2
        assert now() - killed <= TIMEOUT + 10
        survivor.cancel()
        await nodes[0].kill()

    run_virtual(main, limit_seconds=20_000)
