"""Runs many nodes in one thread, under virtual time, over one simulated store.

Each node runs the real learner and the real code of the loop thread. Only the threads and the
training are simulated: a step sleeps on the node's clock, then changes a small model. The same seed
gives the same sequence of writes and deletes.
"""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import override

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.backend import backend_for
from gradientmail.backend.base import Backend, Parameters
from gradientmail.clock import Offload, Signal, inline, wait_or_sleep
from gradientmail.events import Event
from gradientmail.learner.handoff import Blank, Handoff, Outgoing
from gradientmail.learner.learner import Learner
from gradientmail.mailbox.base import Mailbox
from gradientmail.run import Run, matching_run, planned
from gradientmail.runtime.buffers import BufferPool
from gradientmail.syncer.creating import Draft
from gradientmail.syncer.facts import Observe
from gradientmail.syncer.node import Node
from gradientmail.syncer.settings import Settings
from gradientmail.testing.vector import Vector, VectorBackend
from gradientmail.testing.virtual_time import VirtualClock


@dataclass(frozen=True, slots=True)
class Training:
    """How a simulated node trains."""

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


def _nothing(_: object) -> None:
    """Ignore a snapshot or a fact."""


class _NoticingHandoff(Handoff):
    """A handoff that also wakes the simulated training when there is news.

    The training runs as a task on the event loop, not as a thread, so it waits for ``noticed``.
    """

    noticed: Signal
    posted: Callable[[Outgoing], object]

    @override
    def tell(self) -> None:
        Handoff.tell(self)
        self.noticed.set()

    @override
    def post(self, outgoing: Outgoing) -> None:
        self.posted(outgoing)
        Handoff.post(self, outgoing)


@dataclass(slots=True)
class SimulatedNode:
    """One simulated node. Call ``join`` first, then ``train``, then ``close`` or ``kill``."""

    mailbox: Mailbox
    settings: Settings
    algorithm: DiLoCo
    training: Training
    seed: int = 0
    clock: VirtualClock = field(default_factory=VirtualClock)
    offload: Offload = inline
    events: list[Event] = field(default_factory=list)
    announce: Callable[[Event], None] | None = None
    """Called with every event. If it is None, the events are collected in ``events``."""
    posted: Callable[[Outgoing], object] = _nothing
    """Called with every snapshot, before its delta overwrites the copied parameters."""
    observer: Callable[["SimulatedNode", Run], Observe] = lambda _node, _run: _nothing
    """Makes the function that gets the node's facts."""
    node: Node = field(init=False)
    handoff: Handoff = field(init=False)
    learner: Learner = field(init=False)
    _news: Signal = field(default_factory=Signal)
    _stepped_at: float = 0.0

    async def join(self) -> None:
        """Join the run as ``Session()`` does, with the same errors."""
        backend, parameters = self._bind()
        pool, self.handoff = BufferPool(), _NoticingHandoff(wake=self._wake)
        self.handoff.noticed, self.handoff.posted = self._news, self.posted
        self.node = node = Node(
            self.mailbox,
            self.settings,
            self.handoff,
            clock=self.clock,
            random=Random(self.seed),
            offload=self.offload,
            hashing=self.offload,
            take=pool.take,
            announce=self.announce or self.events.append,
        )
        make_blank = partial(Blank.of, backend=backend, take=pool.take)
        schema, averaged = parameters.schema, parameters.averaged
        fragments = planned(schema, self.algorithm)
        largest = max(one.theta.nbytes for one in fragments)
        if (manifest := await node.exchange.manifest() or await node.find(largest)) is None:
            blanks = [make_blank(one) for one in fragments]
            for blank in blanks:
                parameters.capture(blank.arrays)()
            buffers = [blank.buffer for blank in blanks]
            manifest = await node.create(Draft(schema, self.algorithm, buffers, averaged))
        run = matching_run(manifest, schema, self.algorithm, averaged)
        await node.enter(run, backend, self.observer(self, run))
        await node.hold_lease()
        for version in self.handoff.anchors:
            parameters.apply(parameters.stage(version.arrays))
        await node.start(parameters, backend)
        self.learner = Learner(
            parameters,
            run,
            self.handoff,
            name=self.settings.learner,
            make_blank=make_blank,
            carry=self.settings.carry,
            poll_interval=self.settings.shortest_poll,
            now=lambda: self._stepped_at,
            blocks=False,  # that would block the only thread, so ``train`` waits instead
        )

    def _bind(self) -> tuple[Backend, Parameters]:
        model = self.training.model
        backend: Backend = VectorBackend() if isinstance(model, Vector) else backend_for(model)
        if self.training.average_buffers:
            return backend, backend.bind_with_buffers(model)
        return backend, backend.bind(model)

    async def train(self, steps: int) -> None:
        """Take ``steps`` steps, each lasting ``step_seconds`` on this node's clock."""
        seconds, learner = self.training.step_seconds, self.learner
        while steps > 0:
            began = self.clock.now()
            count = int(min(steps, learner.steps_to_count(), self.training.steps_at_once))
            if count > 1:
                count = await self._pass(count)
            else:
                await self.clock.sleep(seconds)
            for left in reversed(range(count)):
                self._stepped_at = (
                    self.clock.now() if not left else began + (count - left) * seconds
                )
                self.training.change(self.training.model, learner.counts.step)
                learner.step(self.training.samples)
            steps -= count
            await self._wait_for_overlap()

    async def _pass(self, steps: int) -> int:
        """Sleep for the duration of up to ``steps`` steps, and return how many have passed.

        If news arrives, the sleep ends with the current step.
        """
        seconds, began = self.training.step_seconds, self.clock.now()
        if not self.handoff.news:
            await wait_or_sleep(self.clock, steps * seconds, self._news.next)
        passed = self.clock.now() - began
        count = min(max(math.ceil(passed / seconds - 1e-9), 1), steps)
        left = count * seconds - passed
        if left > 0:
            await self.clock.sleep(left)
        return count

    async def _wait_for_overlap(self) -> None:
        """If the algorithm has ``overlap_steps``, wait as the real learner does in ``step``."""
        while self.learner.is_ahead():
            began = self.clock.now()
            if not self.handoff.news:
                await self._news.next.wait()
            self.learner.note_wait(self.clock.now() - began)
            self.learner.take_news()

    async def close(self, *, patience: float = 600.0) -> tuple[int, ...]:
        """Leave cleanly; return the rounds in flight that were not committed in time."""
        learner, ends, failed = self.learner, self.clock.now() + patience, None
        learner.begin_to_leave()
        while (missed := learner.publish_last()) and (left := ends - self.clock.now()) > 0:
            if not self.handoff.news:
                await wait_or_sleep(self.clock, max(left, 1e-6), self._news.next)
            learner.take_news()
        if not missed:
            failed = await self.node.fetcher.bring_newest()
            learner.take_news()
        learner.settle()
        if failed is not None:
            raise failed
        await self.node.leave(patience=30.0, finish=True)
        return missed

    async def kill(self) -> None:
        """End as SIGKILL does: every task stops where it is and nothing is written."""
        await self.node.abandon()

    def _wake(self) -> None:
        self.node.woken.set()


async def train_together(nodes: list[SimulatedNode], steps: int) -> None:
    """Join, train and close all nodes at once."""

    async def life(node: SimulatedNode) -> None:
        await node.join()
        await node.train(steps)
        await node.close()

    for result in await asyncio.gather(*(life(node) for node in nodes), return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
