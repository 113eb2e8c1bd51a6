"""Runs the scenario of a simulated run, and checks every invariant at each step and at the end."""

import asyncio
import gc
from contextlib import suppress
from dataclasses import dataclass, replace
from random import Random

from tests.simulator.faults import INJECTED
from tests.simulator.lives import BUFFERS, MOST_A_STEP, Life
from tests.simulator.recording_mailbox import RecordingMailbox
from tests.simulator.scenarios import (
    Fault,
    NodeScenario,
    Scenario,
)
from tests.simulator.store import SimulatedStore
from tests.simulator.strikes import vandalism
from tests.simulator.vector import VectorBackend
from tests.simulator.virtual_time import VirtualClock, run_virtual

from gradientmail.core.algorithm.schedule import Schedule
from gradientmail.core.exchange.lease_book import kept_seconds
from gradientmail.core.running_node import Executors
from gradientmail.events import Event, TaskFailed
from gradientmail.node.dedicated_aggregator import DedicatedAggregator
from gradientmail.utils.clock import inline
from gradientmail.verification import Violation

LIMIT_SECONDS = 20_000.0
CALM_SECONDS = 12.0
"""After training stops, the nodes count as settled once this many seconds pass without a commit."""
RETRY_SECONDS = 60.0
"""Seconds allowed for retries: twice the longest backoff, since the first retry may fail too."""
MOST_CALLS = 48
"""A node makes at most this many store calls in turn to create a run and commit a round."""
CALL_BYTES = 500
"""An average call is assumed to transfer this many bytes. A record has about 700 bytes, and most
responses are empty."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a simulated run: its counts, and the invariants that it violated."""

    rounds: int
    operations: int
    """Writes and deletes that took effect."""
    calls: tuple[int, ...]
    """For each node, the number of store calls of its first process, without repeated polls."""
    calls_from_end: tuple[int, ...]
    """How many of those calls were made once the run's end was due."""
    work: tuple[int, ...]
    """For each node, the number of background jobs that its first process ran after joining."""
    most_objects: int
    most_beats: int
    """The peak number of lease heartbeats in the store, including those of dead nodes."""
    history: str
    """A hash of all writes and deletes with their times. Equal scenarios give equal hashes."""
    violations: tuple[Violation, ...]


class Simulation:
    """Simulates one ``Scenario`` in virtual time, and checks the invariants."""

    def __init__(self, scenario: Scenario) -> None:
        """Prepare the store and the nodes. Call ``run`` under virtual time."""
        self.scenario = scenario
        self.store = SimulatedStore(seed=scenario.seed)
        self.recording = RecordingMailbox(
            backend=VectorBackend(),
            now=self._now,
            most_a_step=MOST_A_STEP,
            averaged=BUFFERS if scenario.formats.buffers else (),
        )
        self.store.mailbox = self.recording
        self.lives = [
            Life(scenario, number, self.store, self.recording)
            for number in range(len(scenario.nodes))
        ]
        for life in self.lives:
            life.peers = self.lives
        self._random = Random(f"vandal {scenario.seed}")
        self._planted_bytes = 0

    def _now(self) -> float:
        return asyncio.get_running_loop().time()

    async def run(self) -> Outcome:
        """Apply the faults, wait for commits, let all nodes settle and leave, then tidy up."""
        watching = asyncio.ensure_future(self._watch_progress())
        happening = [asyncio.ensure_future(self._join(life)) for life in self.lives]
        happening += [asyncio.ensure_future(self._inject(fault)) for fault in self.scenario.faults]
        await asyncio.sleep(self.scenario.seconds)
        results = await asyncio.gather(*happening, return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result
        if not any(life.alive() for life in self.lives):
            self.lives[0].start()
        if self.scenario.has_end:
            await self._check_end()
        elif await self._next_commits(len(self.recording.records) + 2):
            self._check_old_beats()
            await self._converge_and_leave()
            await self._check_sweeping()
        watching.cancel()
        for life in self.lives:
            await life.crash()
        return self._outcome()

    def _outcome(self) -> Outcome:
        recording = self.recording
        return Outcome(
            rounds=len(recording.records),
            operations=recording.operations,
            calls=tuple(life.calls.counts["all"] if life.calls else 0 for life in self.lives),
            calls_from_end=tuple(
                life.calls.counts["ending"] if life.calls else 0 for life in self.lives
            ),
            work=tuple(life.work.count if life.work else 0 for life in self.lives),
            most_objects=recording.most_objects,
            most_beats=recording.most_beats,
            history=recording.history,
            violations=tuple(recording.violations),
        )

    # Faults

    async def _join(self, life: Life) -> None:
        await asyncio.sleep(life.own.joins_at)
        life.start()

    async def _inject(self, fault: Fault) -> None:
        await asyncio.sleep(fault.at_seconds)
        life = self.lives[fault.node]
        match fault.kind:
            case "crash" | "leave" | "signal":
                if fault.kind == "crash":
                    await life.crash()
                else:
                    await life.leave(signalled=fault.kind == "signal")
                await asyncio.sleep(fault.seconds)
                if fault.again and not life.alive():
                    life.start()
            case "taken_out":
                life.take_out()
                await asyncio.sleep(fault.seconds)
                await life.leave()
                await life.let_in()
                if fault.again and not life.alive():
                    life.start()
            case "pause":
                life.pause()
                await asyncio.sleep(fault.seconds)
                life.resume()
            case "partition" | "outage":
                victims = [life] if fault.kind == "partition" else self.lives
                for victim in victims:
                    victim.connect(connected=False)
                await asyncio.sleep(fault.seconds)
                for victim in victims:
                    victim.connect(connected=True)
            case "twin":
                if life.alive():
                    life.start()
            case "vandal":
                if self.recording.run is not None:
                    number = len(self.recording.records)
                    for key, data in vandalism(self.recording.run, number, self._random).items():
                        self.recording.plant(key, data)
                        self._planted_bytes += len(data)
            case "not_finite":
                life.insert_nan()
            case "end_run":
                life.end_run(fault.seconds)
            case "merger":
                settings = self.scenario.settings(f"merge--{len(self.store.views)}", fault.node)
                view = self.store.view(life.own.connection)
                executors = Executors(VirtualClock(), Random(0), inline, inline, has_disk=False)
                merger = DedicatedAggregator(
                    view, settings, VectorBackend(), executors, self._check_merger
                )
                with suppress(TimeoutError):
                    await asyncio.wait_for(merger.run(), fault.seconds)
                await merger.abandon()

    # Checks

    def _check_merger(self, event: Event) -> None:
        if isinstance(event, TaskFailed) and INJECTED not in event.error:
            self.recording.report("tasks", "merger", f"{event.task}: {event.error}")

    def bound_seconds(self) -> float:
        """The longest time that a round may take while the store and at least one node work.

        The bound is the sum of:

        * that node's store calls and polls;
        * its training until the next snapshot;
        * two lease timeouts, because a node trusts a lease that it sees for the first time;
        * a takeover timeout;
        * the retries of a failed call;
        * the time to read the planted objects twice;
        * ``in_flight`` more gaps of training for each ``not_finite`` fault.
        """
        scenario = self.scenario
        recording = self.recording
        fragments = len(recording.run.fragments) if recording.run is not None else 1
        schedule = Schedule(scenario.algorithm.sync_every, fragments)
        gap = max(schedule.gap(number) for number in range(fragments))
        longest_step = max(node.step_seconds / node.clock_rate for node in scenario.nodes)
        slowest_clock = min(node.clock_rate for node in scenario.nodes)
        takeover = 30 * scenario.poll_interval
        if recording.records:
            known = recording.records[-1].estimates
            timings = (known.step, known.quorum, known.sync)
            takeover = max(takeover, 3 * sum(value or 0.0 for value in timings))
        links = [node.connection for node in scenario.nodes]
        longest_call = max(
            link.latency_seconds + link.jitter_seconds + CALL_BYTES / link.bytes_per_second
            for link in links
        )
        waits = 10 * scenario.poll_interval + MOST_CALLS * longest_call
        kinds = [fault.kind for fault in scenario.faults]
        has_rivals = len(scenario.nodes) > 1 or "twin" in kinds or "merger" in kinds
        if has_rivals:  # a lone node finds its own claim again
            waits += 2 * scenario.lease_timeout + takeover
        waits += 2 * self._planted_bytes / min(link.bytes_per_second for link in links)
        steps = gap + 1 + gap * scenario.algorithm.in_flight * kinds.count("not_finite")
        retries = RETRY_SECONDS if self._may_fail() else 0.0
        return steps * longest_step + waits / slowest_clock + retries

    def _may_fail(self) -> bool:
        """Whether the scenario can make a store call fail, so that a node waits for a retry."""
        scenario = self.scenario
        cut = any(fault.kind in ("partition", "outage", "pause") for fault in scenario.faults)
        return (
            cut
            or bool(scenario.strikes)
            or any(node.connection.failures for node in scenario.nodes)
        )

    async def _watch_progress(self) -> None:
        reported_round = -1
        while True:
            await asyncio.sleep(1.0)
            healthy = [life.healthy_since for life in self.lives if life.healthy_since is not None]
            if not healthy or not all(life.is_training for life in self.lives):
                continue
            if self.recording.is_finished():
                return
            open_round = len(self.recording.records)
            busy_until = max(life.busy_until for life in self.lives)
            waited = self._now() - max(min(healthy), busy_until, self.recording.committed_at)
            if waited > self.bound_seconds() and open_round != reported_round:
                reported_round = open_round
                detail = f"not committed for {waited:.0f} s"
                self.recording.report("progress", f"round {open_round}", detail)

    async def _next_commits(self, goal: int) -> bool:
        """Wait for ``goal`` commits in total; return False if a round exceeds its time bound."""
        while len(self.recording.records) < goal:
            number = len(self.recording.records)
            deadline = self._now() + self.bound_seconds() + 5.0
            while len(self.recording.records) == number:
                if self._now() > deadline:
                    self.recording.report("progress", f"round {number}", "never committed")
                    return False
                await asyncio.sleep(0.5)
        return True

    async def _check_end(self) -> None:
        """Let all nodes leave the finished run, restart one, and check that they have one result.

        The restarted node waits so long that it could close a round from the stored snapshots.
        """
        for life in self.lives:
            if self.scenario.algorithm.total_samples is None and not self.recording.is_finished():
                life.end_run(0.0)  # the node that was to request the end may be gone for good
        await self._await_exits()
        first = self.lives[0]
        first.idle_seconds = 4 * self.scenario.poll_interval
        first.start()
        await self._await_exits()
        if not self.recording.results:
            self.recording.report("end", "all nodes", "none has left with the result")
        last = len(self.recording.records) - 1
        for name, held in self.recording.results:
            if held != last:
                self.recording.report("end", name, f"has left with round {held}, not {last}")

    async def _await_exits(self) -> None:
        while running := [life for life in self.lives if life.alive()]:
            await running[0].ended()

    def _check_old_beats(self) -> None:
        """Check that a long-running aggregator has deleted the heartbeats of long-dead nodes."""
        newest = len(self.recording.records) - 1
        for life in self.lives:
            aggregator = life.node.node.aggregator if life.node is not None else None
            if (
                aggregator is None
                or aggregator.claim != (newest + 1, 1)
                or life.healthy_since is None
            ):
                continue
            # Allow for the aggregator's clock rate, and for the time between its listings.
            long_ago = self._now() - 1.5 * kept_seconds(self.scenario.lease_timeout)
            if life.healthy_since < long_ago:
                for key in self.recording.beats_before(long_ago):
                    self.recording.report("leases", key, "its learner died long ago")

    async def _converge_and_leave(self) -> None:
        """Stop all training, check that every node gets the newest versions, and let all leave."""
        for life in self.lives:
            life.stop_training()
        began = self._now()
        calm_since = began
        while True:
            behind = self._behind()
            now = self._now()
            if behind or self.recording.committed_at > calm_since:
                calm_since = now
            late = now - max(began, self.recording.committed_at) > self.bound_seconds()
            if late or now - calm_since >= CALM_SECONDS:
                break
            await asyncio.sleep(1.0)
        for name, seen in behind.items():
            newest = len(self.recording.records) - 1
            self.recording.report("convergence", name, f"holds round {seen}, not {newest}")
        await asyncio.gather(*(life.leave() for life in self.lives))

    def _behind(self) -> dict[str, int]:
        """The live nodes that lack a commit, each with the newest round that it holds."""
        newest = len(self.recording.records) - 1
        seen = {life.own.name: life.node.learner.rounds_seen for life in self.lives if life.node}
        return {name: number for name, number in seen.items() if number != newest}

    async def _check_sweeping(self) -> None:
        """Start a new node, and check that it deletes all leftovers in 4 rounds per fragment."""
        run = self.recording.run
        assert run is not None
        alone = NodeScenario("tidy", step_seconds=0.5)
        scenario = replace(self.scenario, nodes=(alone,), faults=(), strikes=())
        life = Life(scenario, 0, self.store, self.recording)
        life.fault_free = False  # vandals' objects are still there
        self.lives.append(life)
        life.start()
        if await self._next_commits(len(self.recording.records) + 4 * len(run.fragments) + 1):
            await life.leave()
            for key in self.recording.leftovers():
                self.recording.report("tidy", key, "is left")


def simulate(scenario: Scenario) -> Outcome:
    """Run a scenario to its end. The same scenario gives the same outcome, ``history`` included."""
    # Garbage collection would make the history depend on what ran before.
    enabled = gc.isenabled()
    gc.collect()
    gc.disable()
    try:
        return run_virtual(Simulation(scenario).run, limit_seconds=LIMIT_SECONDS)
    finally:
        if enabled:
            gc.enable()
