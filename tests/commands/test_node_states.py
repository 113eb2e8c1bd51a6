"""``status`` tells the truth about real nodes that join, pause, die and return, in virtual time."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random

import pytest
from tests.core.syncer.worlds import World
from tests.simulator.virtual_time import VirtualClock, run_virtual
from tests.sizes import full_size

import gradientmail as gm
from gradientmail.commands.base import find_run
from gradientmail.commands.runs.problems import problems_of
from gradientmail.commands.runs.state import read_status
from gradientmail.commands.runs.summary import read_summary
from gradientmail.features.departures.causes import Cause
from gradientmail.features.departures.reporting import DepartureReporter, DepartureWriter
from gradientmail.node.records import ExtendedExchange

NOTICED_SECONDS = 200
"""A lease lasts for 120 s after a heartbeat. Others see that heartbeat up to a minute late."""


class SkewedClock(VirtualClock):
    def __init__(self, skew):
        super().__init__()
        self.skew = skew

    def wall(self):
        return super().wall() + self.skew


def now():
    return VirtualClock().wall()


class Machine:
    """A node that trains until it is ended, and keeps the records that a session keeps."""

    def __init__(self, world, name, skew=0.0, step_seconds=1.0):
        self.name = name
        self.pause = 0.0
        self.node = world.node(
            name,
            step_seconds=step_seconds,
            poll=2.0,
            lease_every=60.0,
            lease_timeout=120.0,
            clock=SkewedClock(skew),
        )

    async def start(self):
        self.node.emit = reporter = DepartureReporter(lambda _: None)
        await self.node.join()
        reporter.syncer = self.node.node
        self.writer = DepartureWriter(self.node.node, self.node.shared_state)
        self.writer.take_place()
        self.training = asyncio.ensure_future(self.train())
        return self

    async def train(self):
        while True:
            await self.node.train(1)
            pause, self.pause = self.pause, 0.0
            await asyncio.sleep(pause)

    async def end(self, how="killed"):
        self.training.cancel()
        with suppress(asyncio.CancelledError):
            await self.training
        if how == "killed":
            await self.node.kill()
        else:
            await self.writer.leave(Cause("failed", "MemoryError"), max_wait=5, finish=False)


async def look(world):
    """The status, each node's state, and the problems and notices."""
    exchange = ExtendedExchange(world.archive)
    status = await read_status(exchange, await find_run(exchange, ""), now())
    states = {node.learner: node.state for node in status.learners}
    return status, states, problems_of(status, now())


def new_world(seed=0):
    return World(gm.DiLoCo(sync_every=16, fragments=2, sync_warmup=0, total_samples=10**9), seed)


@dataclass
class Play:
    """A random history of a fleet, in which every look at the status is checked."""

    world: World
    random: Random
    alive: dict = field(default_factory=dict)
    dead: dict = field(default_factory=dict)
    """By name, how and when each node died that is neither back nor replaced."""
    blamed: set = field(default_factory=set)

    async def start(self, name):
        skew = self.random.choice([0, 0, -900, 900])
        step_seconds = self.random.choice([1, 1, 3])
        print(
            f"{now() % 1e6:.0f}: {name} starts, with a skew of {skew} and {step_seconds} s a step"
        )
        self.alive[name] = await Machine(self.world, name, skew, step_seconds).start()

    async def act(self, number):
        actions = ["join", "pause", "outage"] if len(self.alive) < 4 else ["pause", "outage"]
        actions += ["killed", "killed", "failed"] * (len(self.alive) > 1)
        actions += ["restart", "restart", "join"] * bool(self.dead)
        action = self.random.choice(actions)
        name = self.random.choice(sorted(self.dead if action == "restart" else self.alive))
        print(f"{now() % 1e6:.0f}: {action} {name}")
        if action in ("killed", "failed"):
            await self.alive.pop(name).end(action)
            self.dead[name] = action, now()
        elif action == "pause" and len(self.alive) > 1:
            self.alive[name].pause = 200.0
        elif action == "outage":
            await self.outage()
        elif action in ("join", "restart"):
            replaced = name if action == "restart" else next(reversed(self.dead), None)
            self.dead.pop(replaced, None)
            self.blamed.discard(replaced)
            await self.start(name if action == "restart" else f"pod-{number}")

    async def outage(self):
        for is_connected, seconds in ((False, 150), (True, 45)):  # retries are 30 s apart
            for view in self.world.store.views:
                view.connected = is_connected
            await asyncio.sleep(seconds)

    async def check(self):
        _, states, problems = await look(self.world)
        faults = [problem for problem in problems if not problem.is_notice]
        print(f"{now() % 1e6:.0f}:", states, [problem.text[:40] for problem in faults])
        # The run stands still until a killed aggregator's lease has expired.
        is_recent = {name: now() - at < NOTICED_SECONDS for name, (_, at) in self.dead.items()}
        if any(is_recent.values()):
            faults = [fault for fault in faults if "No round was committed" not in fault.text]
        named = {fault.node if fault.command else fault.text: fault for fault in faults}
        assert self.blamed <= named.keys() <= self.dead.keys()
        self.blamed = set(named)
        for name, (how, _) in self.dead.items():
            assert name in named or (how == "killed" and is_recent[name])
            if name in named:
                cause = "No heartbeat" if how == "killed" else "MemoryError"
                assert cause in named[name].text


@pytest.mark.parametrize("seed", [0, *full_size(*range(1, 12))])
def test_only_dead_nodes_are_problems_until_they_are_replaced(seed):
    async def main():
        play = Play(new_world(seed), Random(seed))
        for name in "abc":
            await play.start(name)
        await asyncio.sleep(60)
        for number in range(10):
            await play.act(number)
            for _ in range(10):
                await asyncio.sleep(25)
                await play.check()
        for machine in play.alive.values():
            await machine.end()

    run_virtual(main, limit_seconds=10**5)


def test_a_killed_node_is_never_called_slow_and_is_not_forgotten_with_its_lease():
    async def main():
        world = new_world()
        a = await Machine(world, "a", step_seconds=0.25).start()
        await asyncio.sleep(20)
        b = await Machine(world, "b", step_seconds=0.25).start()
        await asyncio.sleep(100)
        await b.end()
        states = []
        for _ in range(40):
            await asyncio.sleep(5)
            states.append((await look(world))[1]["b"])
        assert list(dict.fromkeys(states)) == ["live", "silent"]
        assert states == sorted(states)
        await world.archive.delete(world.archive.now("leases/b/"))  # as after an hour
        (problem,) = (await look(world))[2]
        assert "No heartbeat from b" in problem.text
        summary = await read_summary(ExtendedExchange(world.archive), now())
        assert (summary.nodes, summary.absent) == (("a",), {"silent": 1})
        await a.end()

    run_virtual(main, limit_seconds=10**4)


def test_a_lone_node_with_a_slow_clock_is_live_until_it_dies():
    async def main():
        world = new_world()
        a = await Machine(world, "a", skew=-900).start()
        await asyncio.sleep(100)
        assert (await look(world))[1:] == ({"a": "live"}, [])
        await a.end()
        await asyncio.sleep(130)
        assert (await look(world))[1] == {"a": "silent"}

    run_virtual(main, limit_seconds=10**4)


def test_a_killed_lone_node_is_replaced_by_one_that_joins_before_its_lease_expires():
    async def main():
        world = new_world()
        a = await Machine(world, "pod-1").start()
        await asyncio.sleep(100)
        await a.end()
        await asyncio.sleep(20)
        b = await Machine(world, "pod-2").start()
        await asyncio.sleep(400)
        assert (await look(world))[1:] == ({"pod-1": "left", "pod-2": "live"}, [])
        await b.end()

    run_virtual(main, limit_seconds=10**4)
