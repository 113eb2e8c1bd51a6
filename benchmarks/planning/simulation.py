"""One run of a fleet: the library in virtual time, with a small model that really trains."""

import asyncio
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random
from statistics import median
from typing import Any, NamedTuple

from tests.simulator.store import Connection, SimulatedMailbox, SimulatedStore
from tests.simulator.virtual_time import VirtualClock, run_virtual
from tests.simulator.world import SimulatedNode, Training

from gradientmail import DiLoCo, GradientMailError
from gradientmail.algorithm.auto import may_cut
from gradientmail.commands.runs.bill import Prices
from gradientmail.core.exchange import layout
from gradientmail.core.running_node import Executors
from gradientmail.core.syncer.settings import QUICK_POLL
from gradientmail.events import Callback
from gradientmail.features.job.seals import SEAL
from gradientmail.features.timing.costs import EGRESS, GB
from gradientmail.mailbox.parts import USUAL_PART_BYTES
from gradientmail.node.dedicated_aggregator import BEAT_SECONDS, DedicatedAggregator
from gradientmail.node.records import ExtendedRound
from gradientmail.node.settings import ExtendedSettings
from planning.alone import TASKS, data_parallel_speedup, rate, steps_alone
from planning.host import DISK_MBIT, ROUND_TRIPS, HostLink
from planning.scaling import SlowHost, ignore, scaled_sizes, timed_spectra
from planning.shapes import as_deep_model, largest_share

MBIT = 125e3
"""The bytes in a megabit."""
LATENCY_SECONDS = 0.03
MERGER_MBIT = 2000
AWAY_SECONDS = 120.0
"""A preempted node is killed, and returns after this long without its model or its optimizer."""


@dataclass(frozen=True, slots=True)
class Fleet:
    """Machines around a mailbox. Parameters are float32, and links in Mbit/s of payload."""

    nodes: int
    parameters: float
    step_seconds: float
    up: float
    down: float
    steps: int
    links: tuple[float, ...] = (1,)
    """The factors of the nodes' links, repeated."""
    speeds: tuple[float, ...] = (1,)
    """The factors of the nodes' speeds, repeated. A slower node makes fewer steps."""
    preempted_every: float = math.inf
    """The mean seconds of training between a node's preemptions."""
    has_merger: bool = False
    over_ssh: bool = False
    """Whether the mailbox is a folder of the last node's machine, rather than a bucket."""
    task: str = "small"
    slowdown: float = 1.0
    """The hosts' arithmetic takes this many times as long as that of ``scaling.SlowHost``."""

    @property
    def host(self) -> int | None:
        """The index of the node that has the mailbox on its own disk."""
        return self.nodes - 1 if self.over_ssh else None

    @property
    def machines(self) -> int:
        """The number of machines of full speed that compute as much as the fleet."""
        return round(self._total_speed)

    @property
    def total_samples(self) -> int:
        """The length of the job that the nodes share."""
        return round(self._total_speed * self.steps) * TASKS[self.task].batch

    @property
    def _total_speed(self) -> float:
        return sum(self.speeds[index % len(self.speeds)] for index in range(self.nodes))


class NodeProcess(NamedTuple):
    """One process of a node, from its start until it closes or is preempted."""

    node: SimulatedNode
    trainer: Any


class Traffic(NamedTuple):
    """The bytes that a node has sent and received in a number of rounds."""

    up: float
    down: float
    rounds: int

    def since(self, earlier: "Traffic") -> "Traffic":
        """The traffic after an earlier reading. It counts as one round at least."""
        rounds = max(self.rounds - earlier.rounds, 1)
        return Traffic(self.up - earlier.up, self.down - earlier.down, rounds)


class Simulation:
    """One run of a fleet. All nodes start at the same moment, with the same parameters."""

    def __init__(self, fleet: Fleet, options: DiLoCo, seed: int, listen: Callback = ignore) -> None:
        """``listen`` gets the events of all nodes."""
        self.fleet = fleet
        is_cut = may_cut(options, nbytes=4 * fleet.parameters)
        self.options = replace(options, cut_tensors=True) if is_cut else options
        self._seed = seed
        self._listen = listen
        self._task = TASKS[fleet.task]
        _, small_model = self._new_trainer(seed=0)
        self.scale = fleet.parameters / sum(tensor.size for tensor in small_model.values())
        self.records: list[ExtendedRound] = []
        self._store = SimulatedStore(seed=seed)
        self._clock = VirtualClock()
        self._links: list[SimulatedMailbox] = []
        self._host_link = HostLink(fleet.up * MBIT, fleet.down * MBIT)
        self._traffic: list[Traffic] = []
        """The traffic of each node that has closed, while it trained."""
        self._join_seconds: list[float] = []
        self._close_seconds: list[float] = []
        self._steps = 0

    def run(self) -> dict[str, float]:
        """The figures of the run. Periods are medians, joining and closing the longest.

        Bits are those of the busiest node while it trains, per parameter and period.
        """
        with timed_spectra(), scaled_sizes(self.scale):
            loss, seconds = run_virtual(self._main)
        fleet = self.fleet
        fragments = self.options.fragments
        records = self.records
        periods = [
            later.closed_at - earlier.closed_at
            for earlier, later in zip(records, records[fragments:], strict=False)
        ]
        plans = [record.period for record in records if record.period]
        planned = [max(plan.even, plan.sized) for plan in plans]
        merged = sum(part.merged_steps for record in records for part in record.participants)
        to_bits = 8 * fragments / fleet.parameters  # from bytes a round
        bits_up = [to_bits * traffic.up / traffic.rounds for traffic in self._traffic]
        bits_down = [to_bits * traffic.down / traffic.rounds for traffic in self._traffic]
        steps_of_one_machine = steps_alone(loss, self._task.rates, self._task)
        return {
            "speedup": steps_of_one_machine * fleet.step_seconds / seconds,
            "data parallel": data_parallel_speedup(self._task, fleet.machines, fleet.steps),
            "loss": loss,
            "periods": len(records) / fragments,
            "period s": median(periods or [seconds]),
            "planned s": median(planned or [0.0]),
            "merged %": 100 * merged / fragments / self._steps,
            "join s": max(self._join_seconds),
            "close s": max(self._close_seconds, default=0.0),
            "bits up": max(bits_up, default=0.0),
            "bits down": max(bits_down, default=0.0),
            **self._bill(),
        }

    def _bill(self) -> dict[str, float]:
        """The run's bill at AWS, with learners outside the bucket's region and a merger inside.

        Over ssh, requests are free, and AWS bills what the host sends.
        """
        if self.fleet.over_ssh:
            down = self._host_link.up.carried / GB
            up = self._host_link.down.carried / GB
            return {"GB up": up, "GB down": down, "requests $": 0, "egress $": down * EGRESS["AWS"]}
        views = self._store.views
        prices = Prices()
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
            processes = await asyncio.gather(*map(self._live, range(self.fleet.nodes)))
            merging.cancel()
        for key in await self._store.mailbox.list(layout.ROUNDS):
            if (data := await self._store.mailbox.get(key)) != SEAL:
                self.records.append(ExtendedRound.from_bytes(data))
        newest = max(processes, key=lambda process: process.node.learner.rounds_seen)
        return newest.trainer.held_out_loss(), self._clock.now()

    def _link(self, up: float, down: float, latency: float = LATENCY_SECONDS) -> SimulatedMailbox:
        link = Connection(latency, up=up * MBIT, down=down * MBIT, scale=self.scale)
        return self._store.view(link)

    def link_of_node(self, index: int) -> SimulatedMailbox:
        """Connect a new process of the node with this index to the mailbox."""
        fleet = self.fleet
        if index == fleet.host:
            return self._link(DISK_MBIT, DISK_MBIT, latency=0.0)
        factor = fleet.links[index % len(fleet.links)]
        if not fleet.over_ssh:
            return self._link(factor * fleet.up, factor * fleet.down)
        link = self._link(factor * fleet.up, factor * fleet.down, ROUND_TRIPS * LATENCY_SECONDS)
        self._host_link.connect(link)
        return link

    async def _merge(self) -> None:
        if not self.fleet.has_merger:
            return
        host = SlowHost(self.scale)
        link = self._link(MERGER_MBIT, MERGER_MBIT)
        executors = Executors(self._clock, Random(0), host.offload, host.hashing, has_disk=False)
        settings = ExtendedSettings(
            "merge--1",
            lease_every=BEAT_SECONDS,
            quick_poll=QUICK_POLL,
            is_billed=True,
        )
        merger = DedicatedAggregator(link, settings, host, executors, self._listen)
        try:
            await merger.run()
        except GradientMailError as error:
            print(f"the merger has ended: {error}")
        finally:
            await merger.abandon()

    async def _live(self, index: int) -> NodeProcess:
        """Run a node's processes, and return the last. The schedule goes on while it is away."""
        fleet = self.fleet
        now = self._clock.now
        random = Random(f"{self._seed}/{index}")
        speed = fleet.speeds[index % len(fleet.speeds)]
        done = 0.0  # the place in the schedule, in steps of full speed

        def new_process() -> NodeProcess:
            return self._new_process(index, speed, lambda: done)

        process = new_process()
        await process.node.join()
        self._join_seconds.append(now())
        while True:
            node = process.node
            until_preempted = random.expovariate() * fleet.preempted_every / fleet.step_seconds
            scheduled_steps = min(until_preempted, fleet.steps - done)
            steps = max(round(scheduled_steps * speed), 0)
            traffic_before = _traffic_of(node)
            await node.train(steps)
            stopped_at = now()
            done += until_preempted
            self._steps += steps
            if done >= fleet.steps:
                self._traffic.append(_traffic_of(node).since(traffic_before))
                await node.close()
                self._close_seconds.append(now() - stopped_at)
                return process
            await node.kill()
            successor = new_process()
            try:
                async with asyncio.timeout((fleet.steps - done) * fleet.step_seconds):
                    await asyncio.sleep(AWAY_SECONDS)
                    await successor.node.join()
            except TimeoutError:  # the run is over before the node is back
                if hasattr(successor.node, "node"):  # it has begun to join
                    await successor.node.kill()
                node.learner.settle()
                return process
            process = successor
            done += (now() - stopped_at) / fleet.step_seconds

    def _new_trainer(self, seed: int) -> tuple[Any, dict[str, Any]]:
        """A trainer, and its tensors, the largest of which has a real model's share."""
        share = largest_share(self.fleet.parameters)
        if self._task.is_shallow:
            trainer = self._task.trainer(seed)
            return trainer, as_deep_model(trainer.model, share)
        trainer = self._task.trainer(seed, embedding_share=share)
        return trainer, trainer.model

    def _new_process(self, index: int, speed: float, done: Callable[[], float]) -> NodeProcess:
        def in_step(seconds: float) -> None:
            node.busy += seconds

        def train_step(_model: object, step: int) -> Any:
            place = done() + step / speed
            state = node.learner.run_state()
            peak = state.rate_factor * task.fleet_rate
            return trainer.step(rate(place, fleet.steps, peak), state.momentum_power)

        fleet = self.fleet
        task = self._task
        seed = 1000 * self._seed + len(self._links)
        trainer, model = self._new_trainer(seed)
        host = SlowHost(self.scale, in_step, fleet.slowdown)
        link = self.link_of_node(index)
        self._links.append(link)
        training = Training(
            model,
            train_step,
            step_seconds=fleet.step_seconds / speed * (1 + 0.02 * index / fleet.nodes),
            samples=task.batch,
        )
        settings = ExtendedSettings(
            f"node-{index}",
            quick_poll=QUICK_POLL,
            is_billed=index != fleet.host,
            is_remote=index != fleet.host,
        )
        node = SimulatedNode(link, settings, self.options, training, seed)
        node.backend = host
        node.offload = host.offload
        node.hashing = host.hashing
        node.emit = self._listen
        return NodeProcess(node, trainer)


def _traffic_of(node: SimulatedNode) -> Traffic:
    return Traffic(node.mailbox.up.carried, node.mailbox.down.carried, node.learner.rounds_seen)
