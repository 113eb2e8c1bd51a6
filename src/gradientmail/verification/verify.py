"""The verification of a whole mailbox."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Buffer, Callable, Mapping, Sequence
from contextlib import aclosing

from gradientmail.backend.base import Backend
from gradientmail.closing.sweeping import stale
from gradientmail.errors import ProtocolError
from gradientmail.exchange import layout
from gradientmail.exchange.records import RoundRecord, expect_key
from gradientmail.mailbox.base import Mailbox
from gradientmail.run import Run, read_run
from gradientmail.verification.commits import Commits
from gradientmail.verification.reading import (
    FrozenMailbox,
    all_keys,
    each,
    is_known,
    read_snapshot,
    reading_exchange,
)
from gradientmail.verification.report import Report, Violation
from gradientmail.verification.structure import (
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
    verification = _Verification(mailbox, backend, on_payload or _ignore, swept=swept)
    return await verification.report(since, on_progress or _ignore)


def _ignore(_read: int, _total: int) -> None:
    pass


class _Verification:
    def __init__(
        self,
        mailbox: Mailbox,
        backend: Backend | None,
        on_payload: Callable[[int, int], object],
        *,
        swept: bool,
    ) -> None:
        self._exchange = reading_exchange(mailbox)
        self._backend = backend
        self._on_payload = on_payload
        self._swept = swept
        self._violations: list[Violation] = []
        self._strays: list[str] = []

    async def report(self, since: int, on_progress: Callable[[int, int], object]) -> Report:
        keys = await all_keys(self._exchange.mailbox)
        self._strays += [key for key in keys if not is_known(key)]
        self._violations += lease_violations(keys)
        run = await self._run(keys)
        numbers = [r for key in keys if (r := layout.parse_round_key(key)) is not None]
        last = await self._last_readable(numbers)
        kept = last - 2 * len(run.fragments) if run is not None and self._swept else -1
        first = max(min(since, kept + 1) if self._swept else since, 0)
        wanted = numbers[bisect_left(numbers, first) :]
        records: dict[int, RoundRecord] = {}  # only those after ``kept``: a run may have millions
        previous, count, gaps = first - 1, 0, list[range]()
        async with aclosing(each(wanted, self._read_record)) as found:
            async for number, record in found:
                count += 1
                on_progress(count, len(wanted))
                gaps.append(range(previous + 1, number))
                previous = number
                if record is None:  # only a readable record proves that earlier ones are missing
                    continue
                self._violations += [_missing(gap, number) for gap in gaps if gap]
                gaps.clear()
                if run is not None:
                    self._violations += record_violations(run, number, record)
                    if number > kept:
                        records[number] = record
        counts = Counter[str]() if run is None else await self._check_run(run, keys, records, last)
        return Report(
            rounds=len(wanted),
            since=first,
            objects=len(keys),
            payloads=counts["payloads"],
            recomputed=counts["recomputed"],
            consistent=counts["consistent"],
            strays=tuple(self._strays),
            violations=tuple(self._violations),
        )

    async def _read_record(self, number: int) -> RoundRecord | None:
        key = layout.round_key(number)
        try:
            record = await self._exchange.round(number)
            return None if record is None else expect_key(record, key)
        except ProtocolError as error:
            self._violations.append(Violation("records", key, str(error)))
            return None

    async def _last_readable(self, numbers: Sequence[int]) -> int:
        """The last of these rounds that has a valid record; −1 if none has."""
        for number in reversed(numbers):
            record = await self._exchange.readable_round(number)
            if record is not None and record.round == number:
                return number
        return -1

    async def _run(self, keys: Sequence[str]) -> Run | None:
        try:
            manifest = await self._exchange.manifest()
            if manifest is not None:
                return read_run(manifest)
            text = "it does not exist: there is no run here"
            if any(layout.parse_round_key(key) is not None for key in keys):
                text = "it is gone, although the run has rounds"
            elif any(key.startswith(layout.BLOBS_INIT) for key in keys):
                text = "it does not exist yet: the run is being created, or its creator died"
        except ProtocolError as error:
            text = str(error)
        self._violations.append(Violation("manifest", layout.MANIFEST, text))
        return None

    async def _check_run(
        self, run: Run, keys: Sequence[str], records: Mapping[int, RoundRecord], last: int
    ) -> Counter[str]:
        doubtful: list[Violation] = []
        listed = sum(layout.parse_blob_key(key) is not None for key in keys)
        commits = Commits(
            run,
            self._exchange,
            self._backend,
            doubtful.append,
            lambda read: self._on_payload(read, max(listed, read)),
        )
        for fragment in run.fragments:
            old = await commits.initial(fragment)
            for number, record in records.items():
                if run.schedule.fragment(number) == fragment.index:
                    if old is not None and old.version != run.schedule.version(number) - 1:
                        old = None
                    old = await commits.check(record, old, complete=not self._swept)
        await self._check_snapshots(run, commits, keys, last)
        # Nodes may have committed and swept while this was reading.
        while await self._exchange.readable_round(last + 1):
            last += 1
        if self._swept:
            doubtful = [one for one in doubtful if not stale(one.key, last, len(run.fragments))]
            doubtful += leftover_violations(keys, last, len(run.fragments))
        self._violations += doubtful
        return commits.counts

    async def _check_snapshots(
        self, run: Run, commits: Commits, keys: Sequence[str], last: int
    ) -> None:
        """Check the payloads of the snapshots in open rounds."""
        for number, learner in filter(None, map(layout.parse_snapshot_key, keys)):
            if number <= last:
                continue
            record = await read_snapshot(self._exchange, number, learner)
            if record is not None:
                delta = run.fragments[run.schedule.fragment(number)].delta
                await commits.payload(record.payload, delta, "snapshots")
            elif await self._exchange.snapshot(number, learner) is not None:
                self._strays.append(layout.snapshot_key(number, learner))


def _missing(gap: range, later: int) -> Violation:
    """One violation for consecutive rounds without a record."""
    more = f" up to round {gap[-1]}" if len(gap) > 1 else ""
    text = f"missing{more}, though round {later} is there"
    return Violation("records", layout.round_key(gap.start), text)
