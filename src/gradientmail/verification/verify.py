"""``verify``, which checks a whole mailbox against the protocol's invariants."""

import itertools
from bisect import bisect_left
from collections import Counter
from collections.abc import (
    AsyncGenerator,
    Buffer,
    Callable,
    Collection,
    Mapping,
    Sequence,
)
from contextlib import aclosing

from gradientmail.backend.base import Backend
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.records import expect_key
from gradientmail.errors import PayloadCorrupt, ProtocolError
from gradientmail.features.history.retention import whole_records
from gradientmail.features.job.keys import END
from gradientmail.features.model_state.fields import StateRecord
from gradientmail.features.model_state.keys import BLOBS_STATES, CONSTANTS, parse_state_key
from gradientmail.features.model_state.stored_constants import read_constants
from gradientmail.features.model_state.stored_state import read_state
from gradientmail.features.model_state.versions import kept_states
from gradientmail.mailbox.base import Mailbox
from gradientmail.node.records import ExtendedExchange, ExtendedRound
from gradientmail.node.run import ExtendedRun, read_run
from gradientmail.node.run_keys import is_run_key
from gradientmail.verification.commits import CommitChecker
from gradientmail.verification.reading import (
    FrozenMailbox,
    all_keys,
    payloads_in,
    read_concurrently,
    read_round,
    read_snapshot,
    with_unlisted,
)
from gradientmail.verification.report import Report, Violation
from gradientmail.verification.structure import (
    copy_violations,
    lease_violations,
    leftover_violations,
    record_violations,
)


async def verify(
    source: Mailbox | Mapping[str, Buffer],
    *,
    backend: Backend | None = None,
    swept: bool = True,
    since: int = 0,
    on_progress: Callable[[int, int], object] | None = None,
    on_payload: Callable[[int, int], object] | None = None,
) -> Report:
    """Check every invariant of ``source``, which is a mailbox or a mapping of keys to objects.

    With a ``backend``, the newest versions of each fragment are recomputed: from their deltas if
    those still exist, else from the momentum. ``swept=False`` is for a mailbox from which nothing
    was ever deleted: all of it is read, and nothing counts as left over.

    ``since`` skips the records of earlier rounds, except those whose payloads must still exist.
    ``on_progress`` is called with the number of records read so far, and their total.
    ``on_payload`` is called before each download with the number of payloads read so far, and the
    number in the mailbox. Some payloads in the mailbox may never be read.

    It holds two versions of one fragment and the deltas of one round in memory. Errors of the
    mailbox propagate, including ``MailboxUnavailable``.
    """
    mailbox = FrozenMailbox(source) if isinstance(source, Mapping) else source
    verification = Verification(mailbox, backend, on_payload, swept=swept)
    return await verification.report(await all_keys(mailbox), since, on_progress)


def _ignore(_read: int, _total: int) -> None:
    pass


class Verification:
    """One pass of ``verify`` over a mailbox: it reads the objects, and collects violations."""

    def __init__(
        self,
        mailbox: Mailbox,
        backend: Backend | None,
        on_payload: Callable[[int, int], object] | None,
        *,
        swept: bool,
        only: Collection[str] | None = None,
    ) -> None:
        """The arguments are those of ``verify``.

        ``only`` takes the ``suspects`` of an earlier pass. Other payloads and records of rounds
        then count as sound without being read, because objects never change.
        """
        self._exchange = ExtendedExchange(mailbox)
        self._backend = backend
        self._on_payload = on_payload or _ignore
        self._only = only
        self.suspects: set[str] = set()
        """The keys that a later pass must read to find this pass's violations again."""
        self.obstacles = {layout.MANIFEST}
        """If one of these keys is a suspect, the payloads that it names were not checked."""
        self._swept = swept
        self._violations: list[Violation] = []
        self._strays: list[str] = []
        self._next_number = 0
        """The round whose record ``_check_record`` expects next."""
        self._gaps: list[range] = []
        """Rounds without a record, since the last readable one."""

    async def report(
        self, keys: Sequence[str], since: int, on_progress: Callable[[int, int], object] | None
    ) -> Report:
        """Make the pass over the listed ``keys``. Call it once."""
        self._strays += [key for key in keys if not is_run_key(key)]
        self._violations += copy_violations(self._strays)
        self._violations += lease_violations(keys)
        run = await self._run(keys)
        numbers = [number for number in map(layout.parse_round_key, keys) if number is not None]
        last = await self._last_readable(numbers)
        if numbers[-1:] == [last + 1] and await self._exchange.is_sealed(last + 1):
            numbers.pop()

        # The payloads of the rounds from ``first_unswept`` on must still exist.
        first_unswept = 0
        if run is not None and self._swept:
            first_unswept = last - 2 * len(run.fragments) + 1
        latest_start = first_unswept if self._swept else last
        first = max(min(since, latest_start), 0)
        listed = numbers[bisect_left(numbers, first) :]
        wanted = await with_unlisted(self._exchange, listed, first, last)
        split = len(wanted) if run is None else bisect_left(wanted, first_unswept)
        older_rounds = wanted[:split]
        newest_rounds = wanted[split:]
        records_read = itertools.count(1)

        async def read(rounds: Sequence[int]) -> AsyncGenerator[tuple[int, ExtendedRound | None]]:
            async with aclosing(read_concurrently(rounds, self._read_record)) as records:
                async for number, record in records:
                    if on_progress:
                        on_progress(next(records_read), len(wanted))
                    yield number, record

        # The newest rounds come first: a live run would delete them while older records are read.
        newest: dict[int, ExtendedRound] = {}
        async for number, record in read(newest_rounds):
            if record is None:
                self.obstacles.add(layout.round_key(number))
            else:
                newest[number] = record
        counts = Counter[str]()
        if run is not None:
            counts = await self._check_run(run, keys, newest, last)

        self._next_number = first
        async with aclosing(read(older_rounds)) as older:
            async for number, record in older:  # one at a time: a run may have millions
                self._check_record(run, number, record)
        for number in newest_rounds:
            self._check_record(run, number, newest.get(number))
        self.suspects.update(violation.key for violation in self._violations)
        return Report(
            rounds=len(wanted),
            since=first,
            objects=len(keys),
            payloads=counts["payloads"],
            recomputed=counts["recomputed"],
            consistent=counts["consistent"],
            earlier=counts["earlier"],
            strays=tuple(self._strays),
            violations=tuple(self._violations),
        )

    def _check_record(
        self, run: ExtendedRun | None, number: int, record: ExtendedRound | None
    ) -> None:
        """Check a record, and report rounds missing before it. Call it in the order of rounds."""
        self._gaps.append(range(self._next_number, number))
        self._next_number = number + 1
        if record is None and self._reads(layout.round_key(number)):
            return  # only a readable record proves that earlier ones are missing
        self._violations += [_missing(gap, number) for gap in self._gaps if gap]
        self._gaps.clear()
        if run is not None and record is not None:
            self._violations += record_violations(run, number, record)

    def _reads(self, key: str) -> bool:
        return self._only is None or key in self._only

    async def _read_record(self, number: int) -> ExtendedRound | None:
        key = layout.round_key(number)
        try:
            record = await read_round(self._exchange, number) if self._reads(key) else None
            return None if record is None else expect_key(record, key)
        except ProtocolError as error:
            self._violations.append(Violation("records", key, str(error)))
            return None

    async def _last_readable(self, numbers: Sequence[int]) -> int:
        """The last of these rounds that has a valid record; −1 if none has."""
        backwards = numbers[::-1]
        for rounds in (backwards[:1], backwards[1:]):  # usually the last one is enough
            async with aclosing(
                read_concurrently(rounds, self._exchange.readable_round)
            ) as records:
                async for number, record in records:
                    if record is not None and record.round == number:
                        return number
        return -1

    async def _run(self, keys: Sequence[str]) -> ExtendedRun | None:
        try:
            manifest = await self._exchange.manifest()
            if manifest is not None:
                self._exchange.run_id = manifest.run_id
                return read_run(manifest)
            text = "it does not exist: there is no run here"
            if any(layout.parse_round_key(key) is not None for key in keys):
                text = "it is gone, although the run has rounds"
            elif any(
                key.startswith(layout.BLOBS_INIT) or layout.parse_claim_key(key) for key in keys
            ):
                text = "it does not exist yet: the run is being created, or its creator died"
        except ProtocolError as error:
            text = str(error)
        self._violations.append(Violation("manifest", layout.MANIFEST, text))
        return None

    async def _newest_from(self, last: int) -> int:
        """Find the newest round by exponential search, which overtakes a run of any speed."""
        step = 1
        while await self._exchange.readable_round(last + step):
            last += step
            step *= 2
        while step > 1:
            step //= 2
            if await self._exchange.readable_round(last + step):
                last += step
        return last

    async def _check_run(
        self, run: ExtendedRun, keys: Sequence[str], records: Mapping[int, ExtendedRound], last: int
    ) -> Counter[str]:
        """Check the payloads of the newest ``records``. Return the counts for the report."""
        doubtful: list[Violation] = []  # garbage collection meanwhile may explain some of them
        listed = sum(
            1 for key in keys if layout.parse_blob_key(key) or parse_state_key(key) is not None
        )
        commits = CommitChecker(
            run,
            self._exchange,
            self._backend,
            on_violation=doubtful.append,
            on_fetch=lambda read: self._on_payload(read, max(listed, read)),
            only=self._only,
        )
        for fragment in run.fragments:
            old = await commits.initial(fragment)
            for number, record in records.items():
                if run.schedule.fragment(number) == fragment.index:
                    if old is not None and old.version != run.schedule.version(number) - 1:
                        old = None
                    before = len(doubtful)
                    old = await commits.check(record, old, complete=not self._swept)
                    if len(doubtful) > before:
                        self.suspects.add(record.key)
            await commits.check_kept(fragment, last)
        await self._check_snapshots(run, commits, keys, last)
        damaged_states = await self._check_states(run, last)
        await self._check_constants(keys)
        await self._check_end(run, keys, records, last)
        last = await self._newest_from(last)  # nodes may have committed and deleted since
        # Going back after damage leaves the payloads of up to P rounds without a record.
        newest = layout.newest_commit(keys)
        spare = len(run.fragments) if last >= 0 else 0
        if newest > last + 1 + spare and layout.round_key(last + 1) not in keys:
            text = (
                f"missing, as are all later records, although the parameters of round {newest} "
                "exist. This is harmless only if a deleted run left those behind"
            )
            self._violations.append(Violation("records", layout.round_key(last + 1), text))
        if self._swept:
            retention = run.retention(last, self._exchange.readable_round)
            stale = await retention.stale(keys)
            gone = set(stale)
            gone.update(await retention.stale(violation.key for violation in doubtful))
            doubtful = [violation for violation in doubtful if violation.key not in gone]
            doubtful += leftover_violations(stale, last, len(run.fragments))
        self._violations += doubtful
        if damaged_states:
            kept = await self._kept_states(run, last)
            self._violations += [damaged_states[state] for state in kept if state in damaged_states]
        return commits.counts

    async def _kept_states(self, run: ExtendedRun, last: int) -> set[StateRecord]:
        retention = run.retention(last, self._exchange.readable_round)
        return kept_states(run, await whole_records(retention))

    async def _check_states(self, run: ExtendedRun, last: int) -> dict[StateRecord, Violation]:
        """Return the kept versions of the model's state that cannot be read."""
        damaged: dict[StateRecord, Violation] = {}
        suspects = self._only
        if suspects is not None and not any(key.startswith(BLOBS_STATES) for key in suspects):
            return damaged
        payloads = payloads_in(self._exchange.mailbox)
        for state in await self._kept_states(run, last):
            try:
                if suspects is None or state.payload.key in suspects:
                    await read_state(payloads, state)
            except PayloadCorrupt as error:
                damaged[state] = Violation("payloads", state.payload.key, str(error))
        return damaged

    async def _check_constants(self, keys: Sequence[str]) -> None:
        """Report damage to the frozen tensors and buffers that the run holds."""
        if CONSTANTS not in keys:
            return
        try:
            await read_constants(self._exchange.mailbox)
        except PayloadCorrupt as error:
            self._violations.append(Violation("payloads", CONSTANTS, str(error)))

    async def _check_end(
        self, run: ExtendedRun, keys: Sequence[str], records: Mapping[int, ExtendedRound], last: int
    ) -> None:
        """Report a run that has ended without some of the job, in a fragment or in its state."""
        fragments = len(run.fragments)
        is_readable = all(number in records for number in range(last + 1)[-fragments:])
        ledger = run.ledger(record for record in records.values() if record.fragment < fragments)
        has_ended = ledger.is_finished or END in keys
        if has_ended and last in records and records[last].lacks_state:
            text = "the run has ended with outdated buffers: the mailbox has refused newer ones"
            self._violations.append(Violation("end", layout.round_key(last), text))
        if has_ended or not is_readable:
            return
        if await self._exchange.is_sealed(last + 1):
            lacking = sum(map(ledger.lacking, ledger.goals))
            what = f"{lacking} positions of its data" if lacking else "some of its samples"
            text = f"the run has ended, but not every fragment holds the whole job: {what}"
            self._violations.append(Violation("end", layout.round_key(last + 1), text))

    async def _check_snapshots(
        self, run: ExtendedRun, commits: CommitChecker, keys: Sequence[str], last: int
    ) -> None:
        """Check the payloads of the snapshots in open rounds."""
        for number, learner in filter(None, map(layout.parse_snapshot_key, keys)):
            if number <= last:
                continue
            record = await read_snapshot(self._exchange, number, learner)
            if record is not None:
                delta = run.fragments[run.schedule.fragment(number)].delta
                await commits.payload(record.payload, delta, None if record.kept else "snapshots")
            elif await self._exchange.snapshot(number, learner) is not None:
                self._strays.append(layout.snapshot_key(number, learner))


def _missing(gap: range, later: int) -> Violation:
    """One violation for consecutive rounds without a record."""
    more = f" up to round {gap[-1]}" if len(gap) > 1 else ""
    text = f"missing{more}, though round {later} is there"
    return Violation("records", layout.round_key(gap.start), text)
