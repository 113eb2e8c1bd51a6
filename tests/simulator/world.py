"""Runs many nodes in one thread, under virtual time, over one simulated store.

Each node runs the real learner and the real syncer. Only the threads and the
training are simulated: a step sleeps on the node's clock, then changes a small model. The same seed
gives the same sequence of writes and deletes.
"""

import asyncio
import math
import operator
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import override

from tests.simulator.vector import Vector, VectorBackend
from tests.simulator.virtual_time import VirtualClock

from gradientmail.algorithm.auto import OptimizerFacts
from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.backend import backend_for
from gradientmail.backend.base import Backend
from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.core.running_node import Executors
from gradientmail.core.syncer.connection import NodeConnection
from gradientmail.core.syncer.syncer import TrainingSyncer
from gradientmail.events import Event
from gradientmail.features.job.stop_reasons import StopReason
from gradientmail.features.sharding.grant_queue import GrantQueue, GrantSource
from gradientmail.features.sharding.shard_coordinator import ShardCoordinator
from gradientmail.mailbox.base import Mailbox
from gradientmail.node.arguments import Binding, bound
from gradientmail.node.counting import Counting
from gradientmail.node.joiner import JobJoiner, Request
from gradientmail.node.learner import ExtendedLearner
from gradientmail.node.running_node import JobNode
from gradientmail.node.settings import ExtendedSettings
from gradientmail.node.shared_state import ExtendedSharedState
from gradientmail.session.main_worker import LEAVE_SECONDS
from gradientmail.utils.clock import Offload, Signal, inline, wait_or_sleep


@dataclass(frozen=True, slots=True)
class Training:
    """The model of a simulated node, what one step does to it, and how long a step takes."""

    model: object
    """Any model that a session takes, or a ``Vector``."""
    change: Callable[[object, int], None]
    """``change(model, local_step)`` simulates one optimizer step."""
    step_seconds: float = 1.0
    samples: int = 8
    steps_at_once: int = 1
    """Up to this many steps share one timer, for speed. They are all applied when it fires.

    Such a batch ends early at a step in which the learner has work to do, such as publishing.
    """
    average_buffers: bool = False
    """Whether to average buffers, like a session's ``buffers="average"``."""
    scales_rate: bool = True
    """Whether ``change`` multiplies its learning rate by the learner's ``rate_factor``."""
    optimizer: OptimizerFacts | None = None
    """The optimizer, if ``change`` also applies the learner's ``momentum_power``."""


class _NoticingSharedState(ExtendedSharedState):
    """A shared state that also wakes the simulated training when the syncer has news for it.

    The training runs as a task on the event loop, not as a thread, so it waits for ``noticed``.
    """

    noticed: Signal
    posted: Callable[[Outgoing], None] | None

    @override
    def notify_learner(self) -> None:
        ExtendedSharedState.notify_learner(self)
        self.noticed.set()

    @override
    def post(self, outgoing: Outgoing) -> None:
        if self.posted is not None:
            self.posted(outgoing)
        ExtendedSharedState.post(self, outgoing)


@dataclass(slots=True)
class SimulatedNode:
    """One simulated node. Call ``join`` first, then ``train``, then ``close`` or ``kill``."""

    mailbox: Mailbox
    settings: ExtendedSettings
    algorithm: DiLoCo | None
    training: Training
    seed: int = 0
    clock: VirtualClock = field(default_factory=VirtualClock)
    offload: Offload = inline
    events: list[Event] = field(default_factory=list)
    emit: Callable[[Event], None] | None = None
    """Called with every event. If it is None, the events are collected in ``events``."""
    posted: Callable[[Outgoing], None] | None = None
    """Called with every snapshot, before its pseudo-gradient overwrites the copied weights."""
    hashing: Offload | None = None
    backend: Backend | None = None
    busy: float = 0.0
    """The seconds that the present call of ``step`` has taken. A backend may add to them."""
    life: JobNode = field(init=False)
    node: TrainingSyncer = field(init=False)
    shared_state: ExtendedSharedState = field(init=False)
    learner: ExtendedLearner = field(init=False)
    _connection: NodeConnection | None = None
    _news: Signal = field(default_factory=Signal)
    _stepped_at: float | None = None
    """The time of the step that is being counted. Several may be counted at once, afterwards."""
    _coordinator: ShardCoordinator | None = None
    _dealing: asyncio.Task[None] | None = None

    async def join(self) -> None:
        """Join the run as ``Session()`` does, with the same errors."""
        model = self.training.model
        hashing = self.hashing or self.offload
        binding = Binding(
            "average" if self.training.average_buffers else None, follows_copies=False
        )
        if isinstance(model, Vector):
            backend = VectorBackend()
        else:
            backend = self.backend or backend_for(model)
        shared_state = _NoticingSharedState(wake=self._wake)
        shared_state.noticed = self._news
        shared_state.posted = self.posted
        self.shared_state = shared_state
        executors = Executors(self.clock, Random(self.seed), self.offload, hashing, has_disk=False)
        joiner = JobJoiner(
            self.mailbox, self.settings, backend, shared_state, executors, self._tell
        )
        self._connection = joiner.connection
        # A learner that blocks would stop the only thread, so ``train`` waits instead.
        learner = partial(ExtendedLearner, now=self._now, cpu_time=lambda: 0.0, blocks=False)
        counting = Counting(optimizer=self.training.optimizer)
        request = Request(binding, counting, make_learner=learner)
        self.life = await joiner.join_job(bound(backend, model, binding), self.algorithm, request)
        self.node = self.life.syncer
        self.learner = self.life.learner
        # Its digits are in each snapshot, whose size decides how long an upload takes.
        self.shared_state.job.process = Random(self.seed).getrandbits(24)
        self.learner.note_rate_applied(is_applied=self.training.scales_rate)

    def deal(self, source: GrantSource) -> GrantQueue:
        """Begin to claim positions in ``source``, as ``Session.batches`` does."""
        if self._coordinator is None:
            random = Random(self.seed)
            self._coordinator = ShardCoordinator(
                self.node, self.shared_state.job, random, operator.call
            )
            self._dealing = asyncio.ensure_future(self._coordinator.run())
        return self._coordinator.open(source)

    def _tell(self, event: Event) -> None:
        if self.emit is None:
            self.events.append(event)
        else:
            self.emit(event)

    def _now(self) -> float:
        return self.clock.now() if self._stepped_at is None else self._stepped_at + self.busy

    async def _wait(self, seconds: float) -> None:
        if not self.shared_state.news:
            await wait_or_sleep(self.clock, seconds, self._news.next)

    async def train(self, steps: int) -> None:
        """Take ``steps`` steps, each lasting ``step_seconds`` on this node's clock."""
        seconds = self.training.step_seconds
        learner = self.learner
        while steps > 0:
            began = self.clock.now()
            count = int(min(steps, learner.steps_to_count(), self.training.steps_at_once))
            if count > 1:
                count = await self._sleep_for_steps(count)
            else:
                await self.clock.sleep(seconds)
            for taken in range(1, count + 1):
                self._stepped_at = self.clock.now() if taken == count else began + taken * seconds
                self.training.change(self.training.model, learner.counts.step)
                learner.step(self.training.samples)
            self._stepped_at = None
            steps -= count
            if self.busy:
                await self.clock.sleep(self.busy)
                self.busy = 0.0
            await self._wait_like_step()

    async def _sleep_for_steps(self, steps: int) -> int:
        """Sleep for the duration of up to ``steps`` steps, and return how many have passed.

        If news arrives, the sleep ends with the current step.
        """
        seconds = self.training.step_seconds
        began = self.clock.now()
        await self._wait(steps * seconds)
        passed = self.clock.now() - began
        count = min(max(math.ceil(passed / seconds - 1e-9), 1), steps)
        left = count * seconds - passed
        if left > 0:
            await self.clock.sleep(left)
        return count

    async def _wait_like_step(self) -> None:
        """Wait as the real learner does in ``step``: for a commit, or at the job's end."""
        while not self.learner.signal and self.learner.must_wait():
            began = self.clock.now()
            await self._wait(0.25)
            self.learner.note_wait(self.clock.now() - began)
            self.learner.take_news()
        if self.learner.brake.is_on:
            await self.clock.sleep(self.learner.brake.pause(self.learner.counts.step))

    async def close(self, reason: StopReason = StopReason.PROGRAM) -> tuple[int, ...]:
        """Leave cleanly; return the rounds in flight that were not committed in time."""
        missed = await self.life.finish(reason, self._wait, self._tell)
        max_wait = self.life.limited(LEAVE_SECONDS)
        if self._coordinator is not None:
            with suppress(TimeoutError):  # the other nodes then return its positions
                await asyncio.wait_for(self._coordinator.close(), max_wait)
        self._stop_dealing()
        await self.node.leave(max_wait=max_wait, finish=True)
        return missed

    async def kill(self) -> None:
        """End as SIGKILL does: every task stops where it is and nothing is written."""
        self._stop_dealing()
        if self._connection is not None:
            await self._connection.abandon()

    def _stop_dealing(self) -> None:
        if self._dealing is not None:
            self._dealing.cancel()

    def _wake(self) -> None:
        self.node.context.woken.set()


async def train_together(nodes: list[SimulatedNode], steps: int) -> None:
    """Join, train and close all nodes at once."""

    async def take_part(node: SimulatedNode) -> None:
        await node.join()
        await node.train(steps)
        await node.close()

    results = await asyncio.gather(*map(take_part, nodes), return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
