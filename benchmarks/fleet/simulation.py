"""One run of a fleet: the library in virtual time, with a small model that really trains."""

import asyncio
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from statistics import median
from typing import Any

from fleet.alone import TASKS, data_parallel_speedup, rate, steps_alone
from fleet.scaling import SlowHost, at_scale, in_equal_parts
from gradientmail import DiLoCo, GradientMailError
from gradientmail.commands.runs.bill import Prices
from gradientmail.costs import EGRESS, GB
from gradientmail.events import Callback
from gradientmail.exchange import layout
from gradientmail.exchange.records import RoundRecord
from gradientmail.mailbox.parts import USUAL_PART_BYTES
from gradientmail.session.lifecycle import Machine
from gradientmail.session.merger import BEAT_SECONDS, Merger
from gradientmail.syncer.settings import Settings
from gradientmail.testing.simulated import Connection, SimulatedMailbox, SimulatedStore
from gradientmail.testing.virtual_time import VirtualClock, run_virtual
from gradientmail.testing.world import SimulatedNode, Training

MBIT, LATENCY_SECONDS = 125e3, 0.03
MERGER_MBIT = 2000
AWAY_SECONDS = 120.0
"""A preempted node is killed, and returns after this long without its model or its optimizer."""


@dataclass(frozen=True, slots=True)
class Fleet:
    """Machines around a bucket. Parameters are float32, and links are in Mbit/s."""

    nodes: int
    parameters: float
    step_seconds: float
    up: float
    down: float
    steps: int
    links: tuple[float, ...] = (1,)
    """The factors of the nodes' links, repeated."""
    speeds: tuple[float, ...] = (1,)
    """Those of their training. A slower node makes fewer steps, in the same time."""
    preempted_every: float = math.inf
    """The mean seconds of training between a node's preemptions."""
    has_merger: bool = False
    task: str = "small"

    @property
    def machines(self) -> int:
        """As many machines of full speed, for data parallelism."""
        return round(sum(self.speeds[index % len(self.speeds)] for index in range(self.nodes)))


class Simulation:
    """All nodes start at the same moment, with the same parameters."""

    def __init__(self, fleet: Fleet, options: DiLoCo, seed: int, listen: Callback = bool) -> None:
        """``listen`` gets the events of all nodes."""
        self.fleet, self.options, self._seed, self._listen = fleet, options, seed, listen
        self._task = TASKS[fleet.task]
        self.scale = fleet.parameters / sum(x.size for x in self._task.trainer(0).model.values())
        self.records: list[RoundRecord] = []
        self._store, self._clock = SimulatedStore(seed=seed), VirtualClock()
        self._links: list[SimulatedMailbox] = []
        self._carried: list[tuple[float, float, float]] = []
        """For each node that has closed: bytes up and down, and rounds, while it trained."""
        self._joins, self._closes, self._steps = list[float](), list[float](), 0

    def run(self) -> dict[str, float]:
        """The figures of the run. Periods are medians, joining and closing the longest.

        Bits are those of the busiest node while it trains, per parameter and period.
        """
        with at_scale(self.scale):
            loss, seconds = run_virtual(self._main)
        count, records = self.options.fragments, self.records
        periods = [
            b.closed_at - a.closed_at for a, b in zip(records, records[count:], strict=False)
        ]
        merged = sum(part.merged_steps for one in records for part in one.participants)
        fleet, bits = self.fleet, 8 * count / self.fleet.parameters
        return {
            "speedup": steps_alone(loss, (), self._task) * fleet.step_seconds / seconds,
            "data parallel": data_parallel_speedup(self._task, fleet.machines, fleet.steps),
            "loss": loss,
            "periods": len(records) / count,
            "period s": median(periods or [seconds]),
            "merged %": 100 * merged / count / self._steps,
            "join s": max(self._joins),
            "close s": max(self._closes, default=0.0),
            "bits up": max((bits * up / n for up, _, n in self._carried), default=0.0),
            "bits down": max((bits * down / n for _, down, n in self._carried), default=0.0),
            **self._bill(),
        }

    def _bill(self) -> dict[str, float]:
        """At AWS's prices, for learners outside the bucket's region and a merger inside it."""
        views, prices = self._store.views, Prices()
        calls = sum((view.calls for view in views), Counter[str]())
        parts = sum(view.up.carried for view in views) / USUAL_PART_BYTES
        writes = calls["put_if_absent"] + calls["list"] + parts
        down = sum(link.down.carried for link in self._links) / GB
        return {
            "GB up": sum(link.up.carried for link in self._links) / GB,
            "GB down": down,
            "requests $": (writes * prices.writes + calls["get"] * prices.reads) / 1e6,
            "egress $": down * EGRESS["AWS"],
        }

    async def _main(self) -> tuple[float, float]:
        async with asyncio.TaskGroup() as tasks:
            merging = tasks.create_task(self._merge())
            nodes = await asyncio.gather(*map(self._live, range(self.fleet.nodes)))
            merging.cancel()
        for key in await self._store.mailbox.list(layout.ROUNDS):
            self.records.append(RoundRecord.from_bytes(await self._store.mailbox.get(key)))
        _, trainer = max(nodes, key=lambda pair: pair[0].learner.rounds_seen)
        return trainer.held_out_loss(), self._clock.now()

    def _link(self, up: float, down: float) -> SimulatedMailbox:
        link = Connection(LATENCY_SECONDS, up=up * MBIT, down=down * MBIT, scale=self.scale)
        return self._store.view(link)

    async def _merge(self) -> None:
        if not self.fleet.has_merger:
            return
        host, link = SlowHost(self.scale), self._link(MERGER_MBIT, MERGER_MBIT)
        machine = Machine(self._clock, Random(0), host.offload, host.hashing, has_disk=False)
        settings = Settings("merge--1", lease_every=BEAT_SECONDS, is_billed=True)
        merger = Merger(link, settings, host, machine, self._listen)
        try:
            await merger.run()
        except GradientMailError as error:
            print(f"the merger has ended: {error}")
        finally:
            await merger.life.node.abandon()

    async def _live(self, index: int) -> tuple[SimulatedNode, Any]:
        """A node's processes. The schedule goes on while it is away."""
        fleet, now, random = self.fleet, self._clock.now, Random(f"{self._seed}/{index}")
        speed, done = fleet.speeds[index % len(fleet.speeds)], 0.0
        node, trainer = self._node(index, speed, lambda: done)
        await node.join()
        self._joins.append(now())
        while True:
            lasts = random.expovariate() * fleet.preempted_every / fleet.step_seconds
            steps = max(round(min(lasts, fleet.steps - done) * speed), 0)
            before = _counters(node)
            await node.train(steps)
            done, stopped, self._steps = done + lasts, now(), self._steps + steps
            if done >= fleet.steps:
                up, down, rounds = (b - a for a, b in zip(before, _counters(node), strict=True))
                self._carried.append((up, down, max(rounds, 1)))
                await node.close()
                self._closes.append(now() - stopped)
                return node, trainer
            await node.kill()
            again = self._node(index, speed, lambda: done)  # noqa: B023 - it follows ``done``
            try:
                async with asyncio.timeout((fleet.steps - done) * fleet.step_seconds):
                    await asyncio.sleep(AWAY_SECONDS)
                    await again[0].join()
            except TimeoutError:  # the run is over before the node is back
                if hasattr(again[0], "node"):
                    await again[0].kill()
                node.learner.settle()
                return node, trainer
            (node, trainer), done = again, done + (now() - stopped) / fleet.step_seconds

    def _node(
        self, index: int, speed: float, done: Callable[[], float]
    ) -> tuple[SimulatedNode, Any]:
        def in_step(seconds: float) -> None:
            node.busy += seconds

        fleet, task, seed = self.fleet, self._task, 1000 * self._seed + len(self._links)
        trainer, host = task.trainer(seed), SlowHost(self.scale, in_step)
        factor = fleet.links[index % len(fleet.links)]
        self._links.append(link := self._link(factor * fleet.up, factor * fleet.down))
        training = Training(
            in_equal_parts(trainer.model, self.options.fragments) if task.is_cut else trainer.model,
            lambda _, step: trainer.step(rate(done() + step / speed, fleet.steps, task.fleet_rate)),
            step_seconds=fleet.step_seconds / speed * (1 + 0.02 * index / fleet.nodes),
            samples=task.batch,
        )
        settings = Settings(f"node-{index}", is_billed=True)
        node = SimulatedNode(link, settings, self.options, training, seed)
        node.backend, node.offload, node.hashing = host, host.offload, host.hashing
        node.announce = self._listen
        return node, trainer


def _counters(node: SimulatedNode) -> tuple[float, float, float]:
    return node.mailbox.up.carried, node.mailbox.down.carried, node.learner.rounds_seen
