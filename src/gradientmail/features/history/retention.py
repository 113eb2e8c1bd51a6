"""Defines which objects of a run are still needed, for both garbage collection and ``verify``.

A round's snapshots and claims are stale once it is committed. Its payloads stay for two versions.
After that, only the parameters of the run's retained older versions and of its best state stay.
With incremental commits, each kept version also needs the full version that its record names, and
the updates since. A version of the model's state stays for as long as a kept round names it.
"""

from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterable

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.records import RoundRecord, StateRecord
from gradientmail.node.run import Run

type ReadRecord = Callable[[int], Awaitable[RoundRecord | None]]
"""Returns a round's record; None if it is unreadable."""


def round_of(key: str) -> int | None:
    """Return the round of a snapshot, claim or payload; None for an object that is always kept."""
    if record := layout.parse_snapshot_key(key) or layout.parse_claim_key(key):
        return record[0]
    blob = layout.parse_blob_key(key)
    return None if blob is None or blob.kind in ("init", "state") else blob.index


class Retention:
    """Tells which of a run's objects garbage collection may delete after round ``last``.

    If in doubt, an object is kept.
    """

    def __init__(self, run: Run, last: int, read: ReadRecord) -> None:
        """``read`` is called once at most for a round."""
        self._run = run
        self._last = last
        self._read = read
        self._records: dict[int, RoundRecord | None] = {}

    async def stale(self, keys: Iterable[str]) -> list[str]:
        """Return the ``keys`` that no node needs any more."""
        stale = list[str]()
        payloads = dict[int, list[str]]()
        for key in keys:
            round_number = round_of(key)
            if round_number is None or round_number > self._last:
                continue
            if not key.startswith(layout.BLOBS_ROUNDS):
                stale.append(key)
            elif round_number + 2 * len(self._run.fragments) <= self._last:
                payloads.setdefault(round_number, []).append(key)
        for round_number, round_keys in payloads.items():
            if not await self._is_kept(round_number):
                stale += round_keys
            elif len(round_keys) > 1:
                stale += await self._beside_parameters(round_number, round_keys)
        return stale

    async def states(self) -> set[StateRecord] | None:
        """Return the states of all rounds whose whole model is kept; None if one is unreadable."""
        run = self._run
        recent = range(self._last + 1)[-2 * len(run.fragments) :]
        rounds = {*recent, *run.kept_rounds(self._last), await self._best_round(self._last)} - {-1}
        records = [await self._record(round_number) for round_number in sorted(rounds)]
        named = (run.manifest.state, *(record.state for record in records if record))
        return set(filter(None, named)) if all(records) else None

    async def stale_states(self, keys: Iterable[str]) -> list[str]:
        """Return the ``keys`` of states that no kept round names, and that no round can accept."""
        states = await self.states() or ()
        newest = max((state.number for state in states), default=-1)
        needed = {state.payload.key for state in states}
        blobs = ((key, layout.parse_blob_key(key)) for key in keys if key not in needed)
        return [key for key, blob in blobs if blob and blob.index <= newest]

    async def _beside_parameters(self, round_number: int, keys: list[str]) -> list[str]:
        """Return the ``keys`` of a kept round that are not needed to read its parameters."""
        record = await self._record(round_number)
        if record is None:
            return []
        refs = {"theta": record.theta, "update": record.update.payload if record.update else None}
        kept = {ref.key for name, ref in refs.items() if ref and name in self._run.storage.kept}
        return [key for key in keys if key not in kept]

    async def expired(self) -> list[str]:
        """The payloads that the commit of round ``last`` has made stale. It needs no listing."""
        schedule = self._run.schedule
        fragment = schedule.fragment(self._last)
        newest = schedule.version(self._last)
        dropped = [newest - 2] if newest > 2 else []
        if self._run.rules.keep_every is None:
            kept = self._run.older_versions(newest)
            dropped += [
                version for version in self._run.older_versions(newest - 1) if version not in kept
            ]
        versions = [(fragment, version) for version in dropped]
        former_best = await self._best_round(self._last - 1)
        if former_best != await self._best_round(self._last):
            for index in range(len(self._run.fragments)):
                version = schedule.commits(index, former_best)
                if 0 < version < schedule.commits(index, self._last) - 1:
                    versions.append((index, version))
        keys = list[str]()
        for index, version in versions:
            start = await self._chain_start(index, version)
            for older in range(max(start, 1), version + 1):
                round_number = schedule.round_of(index, older)
                is_due = (index, older) == (fragment, newest - 2)
                if is_due or not await self._is_kept(round_number):
                    record = await self._record(round_number)
                    keys += [ref.key for ref in record.payloads] if record else []
        return await self.stale(dict.fromkeys(keys))

    async def _is_kept(self, round_number: int) -> bool:
        """Whether this older round made the next kept version, or is needed to rebuild it."""
        schedule = self._run.schedule
        fragment = schedule.fragment(round_number)
        version = schedule.version(round_number)
        newest = schedule.commits(fragment, self._last)
        kept = self._run.older_versions(newest)
        index = bisect_left(kept, version)
        later = kept[index] if index < len(kept) else newest - 1
        best = schedule.commits(fragment, await self._best_round(self._last))
        if version <= best:
            later = min(later, best)
        return await self._chain_start(fragment, later) <= version

    async def _best_round(self, last: int) -> int:
        """The last round of the best state after round ``last``; −1 if there is none."""
        record = await self._record(last) if last >= 0 else None
        return record.best.round if record and record.best else -1

    async def _chain_start(self, fragment: int, version: int) -> int:
        """Return the oldest version whose payloads are needed to read ``version``."""
        if "theta" in self._run.storage.stored:
            return version
        record = await self._record(self._run.schedule.round_of(fragment, version))
        return 0 if record is None else record.whole

    async def _record(self, round_number: int) -> RoundRecord | None:
        if round_number not in self._records:
            self._records[round_number] = await self._read(round_number)
        return self._records[round_number]
