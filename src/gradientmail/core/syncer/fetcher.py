"""Downloads new commits, and passes them to the training thread to be loaded into the model."""

from collections import Counter
from contextlib import suppress

from gradientmail.backend.base import Parameters
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.learner.loader import Loader
from gradientmail.core.learner.shared_state import Arrival, SharedState, Version, rounds_held
from gradientmail.core.run import payload_arrays
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.snapshot_buffers import SnapshotBuffers
from gradientmail.errors import PayloadCorrupt

TRIES = 3
"""A node tries this many times to read the latest commit, and then skips it."""


class Fetcher:
    """Downloads each fragment's newest commit, and queues it in ``SharedState.arrivals``.

    The training thread loads it into the model at its next step. Used on the background thread.
    """

    def __init__(
        self,
        context: Context,
        shared_state: SharedState,
        parameters: Parameters,
        snapshot_buffers: SnapshotBuffers,
        loader: Loader,
    ) -> None:
        self._context = context
        self._shared_state = shared_state
        self._parameters = parameters
        self._snapshot_buffers = snapshot_buffers
        self._loader = loader
        self._posted = dict.fromkeys(
            range(len(shared_state.anchors)), rounds_held(shared_state.anchors)
        )
        """By fragment, the newest round whose commit was posted to the learner."""
        self._tries: Counter[int] = Counter()
        """By round, the failed attempts to read its parameters."""
        self._skipped: dict[int, str] = {}
        """By fragment, the error that made this node skip the fragment's newest commit."""

    async def run(self) -> None:
        """Download each new commit and post it to the learner, until cancelled."""
        context = self._context
        while True:
            changed = context.poller.changed.next
            if await context.attempt(
                "fetch", self._fetch_noting_failure, context.poller.next_round
            ):
                await changed.wait()

    async def _fetch_noting_failure(self) -> None:
        """Fetch new commits. While that fails, set ``SharedState.unreadable`` for ``close``."""
        try:
            await self._fetch_new()
        except Exception:
            self._shared_state.unreadable = self._context.poller.next_round - 1
            raise
        self._shared_state.unreadable = -1

    async def bring_newest(self) -> Exception | None:
        """Poll for commits a last time, with a few retries, and post the new ones.

        Returns the error of the last attempt, or else the error of a skipped commit, or else None.
        The caller raises it after applying the commits that could be read.
        """
        failed: Exception | None = None
        self._posted |= dict.fromkeys(self._skipped, -1)  # retry the skipped commits
        self._tries.clear()
        for _ in range(TRIES):
            failed = None
            for work in (self._context.poller.commit_log.read_next, self._fetch_new):
                try:
                    await work()
                except Exception as error:
                    failed = failed or error
                    self._context.failures.failed("fetch", error)
            if failed is None and not self._unposted():
                break
            await self._context.clock.sleep(min(self._context.settings.poll_interval, 1.0))
        if failed is None and self._skipped:
            return PayloadCorrupt(next(iter(self._skipped.values())))
        return failed

    def _unposted(self) -> list[RoundRecord]:
        """The newest commit of each fragment, oldest first, without those already posted."""
        newest = filter(None, map(self._context.poller.commit_log.newest, self._posted))
        return sorted(filter(self._is_new, newest), key=lambda record: record.round)

    def _is_new(self, record: RoundRecord) -> bool:
        """Whether the commit has yet to be posted. Two tasks may fetch the same commit."""
        return record.round > self._posted[record.fragment]

    async def _fetch_new(self) -> None:
        """Post the newest commit of each fragment, unless the learner already has it.

        An unreadable commit is skipped after a few tries. Otherwise the other nodes would wait for
        this learner forever. Its next snapshot of that fragment is then rejected as stale.
        """
        unreadable = ""
        for record in self._unposted():
            if self._context.poller.commit_log.newest(record.fragment) is not record:
                continue  # superseded during an earlier fetch; the new commit wakes this task again
            try:
                payload = await self._context.versions.read(record)
            except PayloadCorrupt as error:  # keep only the text: the traceback holds the payload
                unreadable = unreadable or str(error)
                self._tries[record.round] += 1
                if self._tries[record.round] < TRIES:
                    break  # a later commit would let the learner publish from a stale anchor
                if self._is_new(record):
                    self._skipped[record.fragment] = str(error)
                    self._post(Arrival(record, version=None, staged={}))
                continue
            if payload is not None:  # else a newer commit has replaced it, and a poll finds that
                await self._deliver(record, payload)
        if unreadable:
            raise PayloadCorrupt(unreadable)

    async def _deliver(self, record: RoundRecord, payload: Payload) -> None:
        """Stage a commit for the model, post it, and set it aside as the next anchor."""
        context = self._context
        if self._shared_state.arrivals:  # training has paused, and commits would pile up in RAM
            await context.memory.set_aside(payload)
        await self._loader.prepare(record)
        viewed = payload.buffer
        version, arrival = await context.offload(self._stage, record, payload)
        await self._snapshot_buffers.prepare(seen=record.round)
        if self._is_new(record):
            self._post(arrival)
            self._skipped.pop(record.fragment, None)
        del arrival  # the learner may release it while the payload moves
        await context.memory.set_aside(payload)
        if payload.buffer is not viewed:
            version.arrays.update(await context.offload(payload_arrays, context.backend, payload))

    def _stage(self, record: RoundRecord, payload: Payload) -> tuple[Version, Arrival]:
        """Copy a commit's arrays to the model's devices. Runs on a worker thread.

        If another arrival is queued, they stay on the host, so that a pause in training cannot fill
        the devices' memory.
        """
        arrays = payload_arrays(self._context.backend, payload)
        parameters = self._parameters
        stage = parameters.stage_on_host if self._shared_state.arrivals else parameters.stage
        version = Version(record.version, payload, arrays)
        staged = stage(arrays)
        commits = self._since_anchor(record)
        # A skipped commit may have merged this learner's steps, so keeping them could count them
        # twice.
        origin = None if record.fragment in self._skipped else self._loader.stage(commits, stage)
        parts = (commit.part_of(self._context.learner) for commit in commits[:-1] if commit)
        merged = sum(part.merged_steps for part in parts if part)
        return version, Arrival(record, version, staged, origin, merged)

    def _since_anchor(self, record: RoundRecord) -> list[RoundRecord | None]:
        """The fragment's commits after the model's, up to ``record``; None for a forgotten one."""
        schedule = self._context.run.schedule
        first = schedule.round_of(
            record.fragment, self._shared_state.anchors[record.fragment].number + 1
        )
        between = range(first, record.round, schedule.fragments)
        return [*map(self._context.poller.commit_log.history.get, between), record]

    def _post(self, arrival: Arrival) -> None:
        """Queue an arrival for the learner, in place of an older one of the same fragment."""
        arrivals = self._shared_state.arrivals
        record = arrival.record
        for older in tuple(arrivals):
            if older.record.fragment == record.fragment and arrival.version is not None:
                with suppress(ValueError):  # the learner took it just now
                    arrivals.remove(older)
        arrivals.append(arrival)
        self._posted[record.fragment] = record.round
        self._snapshot_buffers.seen = max(self._snapshot_buffers.seen, record.round)
        self._shared_state.notify_learner()
        self._context.woken.set()  # the arrival may change which round is next
