"""Simulates one node across its restarts: it joins, trains, crashes, returns and leaves."""

import asyncio
import hashlib
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import batched, cycle, repeat
from signal import SIGTERM

from tests.simulator.faults import INJECTED
from tests.simulator.recording_mailbox import RecordingMailbox, SweepChecker
from tests.simulator.scenarios import (
    PLAIN,
    SAMPLES_A_STEP,
    Formats,
    NodeScenario,
    Scenario,
)
from tests.simulator.store import SimulatedMailbox, SimulatedStore
from tests.simulator.strikes import StrikingMailbox, StrikingWork
from tests.simulator.vector import Vector, put
from tests.simulator.vector_formats import Packed
from tests.simulator.virtual_time import VirtualClock
from tests.simulator.world import SimulatedNode, Training

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.core.exchange.lease_book import kept_seconds
from gradientmail.errors import LearnerReplaced, MailboxUnavailable
from gradientmail.events import Event, LearnerLost, RoundCommitted, TaskFailed, TookOver
from gradientmail.features.job.keys import END, out_key
from gradientmail.features.metrics.evaluations import Evaluation
from gradientmail.features.sharding.grant_queue import GrantQueue, GrantSource
from gradientmail.utils.spans import union

SHAPES = {"a.weight": 3, "b.weight": 2, "c.embed": 4}
BUFFERS = {"d.mean": 2, "d.variance": 2}
DATA = GrantSource(name="0" * 32, length=1000, per_batch=8)
PAUSE_SECONDS = 30.0
"""A node stays paused for this many seconds after an injected "pause after" failure."""


def model_of(number: int, formats: Formats = PLAIN) -> Vector:
    """A small model that differs from node to node."""
    buffers = BUFFERS if formats.buffers else {}
    shapes = SHAPES | buffers
    return Vector(
        {name: [number + index / 4 for index in range(size)] for name, size in shapes.items()},
        dtypes=dict(zip(shapes, cycle(formats.parameters), strict=False)),
        buffers=buffers,
    )


MOST_A_STEP = 504 / 20_000
"""The largest change that ``drift`` makes to a value in one step."""


def drift(number: int) -> Callable[[object, int], None]:
    """A fake training step that moves the model differently on every node and in every step.

    If rounding to a 16-bit dtype would move a value by more than ``MOST_A_STEP``, the step leaves
    that value unchanged.
    """

    def change(model: object, local_step: int) -> None:
        assert isinstance(model, Vector)
        for place, row in enumerate(model.values.values()):
            moved: list[float] = []
            old = row.tolist()
            for index, value in enumerate(old):
                # Large primes scatter the moves, at less cost than a random generator.
                mixed = (
                    (local_step + 1) * 7919 + number * 104729 + place * 1299709 + index * 15485863
                )
                moved.append(value + (mixed % 1009 - 504) / 20_000)
            if isinstance(row, Packed):
                pairs = zip(old, row.rounded(moved), strict=True)
                moved = [new if abs(new - was) <= MOST_A_STEP else was for was, new in pairs]
            put(row, moved)

    return change


def _batches(grant_queue: GrantQueue) -> Iterator[None]:
    """Take one batch from the queue at each ``next``. A wait for a grant would stop all nodes."""
    positions = (
        (position, position + piece.is_counted)
        for piece in grant_queue.pieces(max_wait=0)
        for position in range(piece.start, piece.stop)
    )
    for spans in batched(positions, grant_queue.source.per_batch):
        grant_queue.train_on(union(spans), ahead=0)
        yield


class Life:
    """One node of a simulated run across its restarts: all the processes that use its node id.

    A process that starts while the previous one still runs is called its *twin*.
    """

    def __init__(
        self, scenario: Scenario, number: int, store: SimulatedStore, recording: RecordingMailbox
    ) -> None:
        """Prepare the scenario's node ``number``. No process runs before ``start``."""
        self.scenario = scenario
        self.number = number
        self.recording = recording
        self.node: SimulatedNode | None = None
        """The newest process, once it has joined."""
        self._joined = 0
        """The number of the process in ``node``, counted from 1."""
        self._views: list[SimulatedMailbox] = []
        self.calls: StrikingMailbox | None = None
        """Counts the first process's store calls, and injects the planned failures into them."""
        self.work: StrikingWork | None = None
        """Counts the first process's background jobs, and injects their planned failures."""
        self.healthy_since: float | None = None
        """The time at which the newest process last started, resumed or reconnected.

        It is None after a crash, a pause or a disconnection, and once the process has ended.
        """
        self.busy_until = 0.0
        """The time at which the node's newest evaluation ends."""
        self.peers: Sequence[Life] = ()
        """All lives of the scenario."""
        self.fault_free = not scenario.faults and not scenario.strikes
        self._store = store
        self._clock = VirtualClock(self.own.clock_rate)
        self._tasks: list[asyncio.Task[None]] = []
        self._joining: list[asyncio.Task[None]] = []
        self._processes = 0
        self.is_training = True
        self._had_twin = False
        self._is_taken_out = False
        self._told_to_leave = 0
        """The processes up to this number are to leave the run."""
        self._hindered_until = -math.inf
        """When the last pause or disconnection ended; infinite while one lasts."""
        self._leaving_since: dict[int, float] = {}
        """When each process began to leave, by its number."""
        self._ends_run_after: float | None = None
        """If the node is to call ``end_run``, the seconds for which it evaluates before that."""
        self._warned: set[int] = set()
        """The processes that have warned, while leaving, that they may lack the run's result."""
        self.idle_seconds = 0.0
        """How long a new process waits between joining and its first step."""

    @property
    def own(self) -> NodeScenario:
        """This node's part of the scenario."""
        return self.scenario.nodes[self.number]

    def alive(self) -> bool:
        """Whether its newest process runs."""
        return bool(self._tasks) and not self._tasks[-1].done()

    # Faults and commands of the scenario

    def start(self) -> None:
        """Start a process. If the previous one still runs, the new one is its twin."""
        if self._processes:
            if self.alive():
                self._had_twin = True
            self.recording.note_restart(self.own.name)
        self._processes += 1
        self._tasks.append(asyncio.ensure_future(self._run_process(self._processes)))

    async def crash(self) -> None:
        """End the newest process as by SIGKILL."""
        self.healthy_since = None
        if self._tasks:
            self._tasks[-1].cancel()
            await asyncio.gather(self._tasks[-1], return_exceptions=True)

    def pause(self) -> None:
        """Suspend the node's timers and store calls."""
        self.healthy_since = None
        self._hindered_until = math.inf
        self._clock.pause()
        for view in self._views:
            view.pause()

    def resume(self) -> None:
        """Resume the node's timers and store calls."""
        self._hindered_until = asyncio.get_running_loop().time()
        self._clock.resume()
        for view in self._views:
            view.resume()
        self._mark_healthy()

    def connect(self, connected: bool) -> None:
        """Disconnect the node from the store, or reconnect it."""
        self.healthy_since = None
        for view in self._views:
            view.connected = connected
        if connected:
            self._hindered_until = asyncio.get_running_loop().time()
            self._mark_healthy()
        else:
            self._hindered_until = math.inf

    def take_out(self) -> None:
        """Take the node out of the run, as ``gradientmail stop --node`` does."""
        self._is_taken_out = True
        self.healthy_since = None
        self.recording.plant(out_key(self.own.name), b"{}")

    async def let_in(self) -> None:
        """Undo ``take_out``."""
        await self.recording.delete([out_key(self.own.name)])
        self._is_taken_out = False
        self._mark_healthy()

    def _mark_healthy(self) -> None:
        if self.alive() and not self._is_taken_out:
            self.healthy_since = asyncio.get_running_loop().time()

    def insert_nan(self) -> None:
        """Put NaN into the node's parameters, unless the node is already leaving."""
        if self.node is not None and self._told_to_leave < self._joined:
            model = self.node.training.model
            assert isinstance(model, Vector)
            for row in model.values.values():
                put(row, [math.nan, *row.tolist()[1:]])

    def end_run(self, after_seconds: float) -> None:
        """Have the node evaluate, and then end the run. If it dies first, its restart does so."""
        self._ends_run_after = after_seconds

    def stop_training(self) -> None:
        """Stop training, but stay in the run."""
        self.is_training = False

    async def leave(self, *, signalled: bool = False) -> None:
        """Leave the run cleanly. A process that is still joining is cancelled, as by Ctrl-C.

        If that process were not cancelled, it would finish joining only to leave again. Its late
        join would also replace any process with the same id that was started after it.
        """
        self._told_to_leave = self._processes
        if signalled and self.node is not None:
            self.node.learner.note_stop_signal(SIGTERM)
        for task in self._joining:
            task.cancel()
        await self.ended()

    async def ended(self) -> None:
        """Wait until the newest process has ended."""
        if self._tasks:
            await asyncio.wait([self._tasks[-1]])

    # The process itself

    async def _run_process(self, process: int) -> None:
        own = self.own
        scenario = self.scenario
        view = self._store.view(own.connection)
        # The node measures this time on its own clock, which may run at another rate.
        kept = kept_seconds(scenario.lease_timeout) / own.clock_rate
        view.inner = SweepChecker(self.recording, own.name, kept - 1e-6)
        self._views.append(view)
        planned = scenario.strikes if process == 1 else ()
        strikes = [strike for strike in planned if strike.node == self.number]
        work = StrikingWork(strikes)
        mailbox = StrikingMailbox(
            view,
            strikes,
            crash=self._crash_and_restart,
            pause=self._pause_and_resume,
            is_ending=self.recording.is_finished,
        )
        if process == 1:
            self.calls = mailbox
            self.work = work
        node = SimulatedNode(
            mailbox=mailbox,
            settings=scenario.settings(own.name, self.number),
            algorithm=None if scenario.algorithm == DiLoCo.auto() else scenario.algorithm,
            training=Training(
                model_of(self.number, scenario.formats),
                drift(self.number),
                step_seconds=own.step_seconds,
                samples=SAMPLES_A_STEP,
                average_buffers=scenario.formats.buffers,
            ),
            seed=1000 * scenario.seed + 10 * self.number + process,
            clock=self._clock,
            offload=work,
            posted=partial(self.recording.expect, own.name),
        )
        node.emit = partial(self._check_event, node, process)
        try:
            await self._take_part(node, work, process)
        except LearnerReplaced as error:
            if not self._had_twin:
                self._report("nodes", repr(error))
        except Exception as error:  # any other error that ends a node is a violation
            self._report("nodes", repr(error))
        finally:
            if process == self._processes:
                self.healthy_since = None
                self.node = None
            await node.kill()

    async def _take_part(self, node: SimulatedNode, work: StrikingWork, process: int) -> None:
        if process == self._processes:
            self._mark_healthy()
        task = self._tasks[process - 1]
        self._joining.append(task)
        try:
            await node.join()
        finally:
            self._joining.remove(task)
        work.is_counting = True
        if process == self._processes:
            self.node = node
            self._joined = process
        batches = _batches(node.deal(DATA)) if self.scenario.deals_data else repeat(None)
        if self.idle_seconds:
            await node.clock.sleep(self.idle_seconds)
        overrun = 0
        while process > self._told_to_leave:
            overrun += node.shared_state.job.length.is_reached
            if overrun > self.own.overrun_steps:
                break
            if self.is_training:
                next(batches)
                await node.train(1)
                await self._evaluate_if_due(node)
                await self._end_run_if_told(node)
            else:
                await node.clock.sleep(1.0)
                node.learner.take_news()
            self._check_anchors(node)
        self._leaving_since[process] = asyncio.get_running_loop().time()
        missed = await node.close()
        if missed and self.fault_free:
            self._report("progress", f"left with rounds {missed} in flight")
        self._check_settled(node, missed)
        was_signalled = node.learner.signal or node.shared_state.job.is_out
        if node.shared_state.job.length.is_reached and not (
            missed or was_signalled or process in self._warned
        ):
            self.recording.results.append((self.own.name, node.learner.rounds_seen))

    async def _end_run_if_told(self, node: SimulatedNode) -> None:
        if self._ends_run_after is None:
            return
        await self._stay_busy(node, self._ends_run_after)
        with suppress(MailboxUnavailable):  # it tries again after the next step
            await node.life.end_run()
            self._ends_run_after = None
            if END not in self.recording.objects:
                self._report("end", "end_run has returned, but the request is not stored")

    async def _stay_busy(self, node: SimulatedNode, seconds: float) -> None:
        """Make no steps for a while. No round is owed meanwhile."""
        if seconds:
            self.busy_until = asyncio.get_running_loop().time() + seconds / self.own.clock_rate
            await node.clock.sleep(seconds)

    async def _evaluate_if_due(self, node: SimulatedNode) -> None:
        step = node.learner.counts.step
        if self.scenario.evaluate_every and step % self.scenario.evaluate_every == 0:
            evaluation = Evaluation(
                name="eval_loss",
                value=step * 7 % 23 + 100 / step - self.number,  # the best is often an old one
                learner=self.own.name,
                round=node.learner.rounds_seen,
                at=node.clock.wall(),
            )
            await self._stay_busy(node, self.own.evaluation_seconds)
            node.life.evaluations.add([evaluation])

    # Checks

    def _report(self, invariant: str, detail: str) -> None:
        self.recording.report(invariant, self.own.name, detail)

    def _check_settled(self, node: SimulatedNode, missed: tuple[int, ...]) -> None:
        """After a node has left, check that its model holds the newest commits that it saw.

        After a fault, it may instead keep weights that are far ahead of them.
        """
        model = node.training.model
        assert isinstance(model, Vector)
        if missed or (node.life.outcome.keeps_weights and not self.fault_free):
            return
        for version in node.shared_state.anchors:
            for name, committed in version.arrays.items():
                if model.values[name].tolist() != committed.tolist():
                    self._report("convergence", f"{name} differs from the newest commit")

    def _check_anchors(self, node: SimulatedNode) -> None:
        """Check that the node's anchors equal committed payloads, byte for byte."""
        run = self.recording.run
        records = self.recording.records
        assert run is not None
        for fragment, version in enumerate(node.shared_state.anchors):
            if version.number == 0:
                ref = run.manifest.init[fragment]
            else:
                number = (version.number - 1) * len(run.fragments) + fragment
                if number >= len(records):
                    self._report("anchors", f"holds a version from uncommitted round {number}")
                    return
                ref = records[number].theta
            found = hashlib.sha256(version.payload.buffer).hexdigest()
            if found != self.recording.plain_sha256(ref):
                self._report("anchors", f"its anchor differs from {ref.key}")

    def _check_event(self, node: SimulatedNode, process: int, event: Event) -> None:
        """Check that an event of the node agrees with what really happened."""
        leases_hold = self.fault_free and self._beats_in_time()
        match event:
            case RoundCommitted():
                self._check_commit(node, event)
            case LearnerLost(learner=name) if leases_hold:
                self._report("lives", f"wrongly reported {name} lost")
            case TookOver(previous=str(name), reason="lease") if leases_hold:
                healthy = [peer.own.name for peer in self.peers if peer.healthy_since is not None]
                if name in healthy:
                    self._report("lives", f"took the role of {name}, which is alive")
            case TaskFailed() if not self._is_explained(event, node, process):
                self._report("tasks", f"{event.task}: {event.error}")
            case TaskFailed(task="end" | "fetch", repeated=False):
                self._warned.add(process)
            case _:
                pass

    def _check_commit(self, node: SimulatedNode, event: RoundCommitted) -> None:
        """Check that the store has the commit that the node reports as its own."""
        records = self.recording.records[event.round :]
        if not records:
            self._report("told", f"reported round {event.round}, which is not recorded")
            return
        reported = [(part.learner, part.steps, part.tokens) for part in event.contributions]
        recorded = [(part.learner, part.steps, part.tokens) for part in records[0].participants]
        held = node.node.context.versions.held(event.fragment).ref
        if reported != recorded:
            self._report("told", f"reported round {event.round} with other participants")
        elif all(held != record.theta for record in records):  # after a pause, it may be newer
            self._report("told", f"reported round {event.round}, but holds other parameters")

    def _is_explained(self, failure: TaskFailed, node: SimulatedNode, process: int) -> bool:
        """Whether the error was injected, or a fault made a leaving node run out of time."""
        if INJECTED in failure.error:
            return True
        is_timeout = not failure.repeated and failure.task in ("fetch", "lease", "end")
        if not is_timeout or process not in self._leaving_since:
            return False
        was_hindered = self._hindered_until >= self._leaving_since[process]
        return was_hindered or node.learner.signal is not None

    def _beats_in_time(self) -> bool:
        """Whether the link never fails, and is fast enough for a lease renewal's three calls."""
        link = self.own.connection
        round_trip = 2 * (link.latency_seconds + link.jitter_seconds)
        return not link.failures and 3 * round_trip < self.scenario.lease_timeout / 2

    def _crash_and_restart(self) -> None:
        loop = asyncio.get_running_loop()
        loop.call_soon(self._tasks[0].cancel)
        self.healthy_since = None
        # No restart once all nodes are leaving.
        if self.is_training and math.isfinite(self.scenario.restart_seconds):
            loop.call_later(self.scenario.restart_seconds, self._restart)

    def _restart(self) -> None:
        if not self.alive():
            self.start()

    def _pause_and_resume(self) -> None:
        self.pause()
        asyncio.get_running_loop().call_later(PAUSE_SECONDS, self.resume)
