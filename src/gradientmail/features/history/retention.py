"""Keeps older models from garbage collection: those that ``keep_every`` asks for, and the best.

Of such a version, only the parameters stay. With incremental commits, each kept version also needs
the full version that its record names, and the updates since.
"""

from bisect import bisect_left
from collections.abc import Callable
from typing import override

from gradientmail.algorithm.run import ConfiguredRun
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.run import Run
from gradientmail.core.syncer.retention import ReadRecord, Retention


class KeptVersions(Retention):
    """The ``Retention`` of a run that keeps older versions, or has incremental commits."""

    def __init__(
        self, run: Run, last: int, read: ReadRecord, *, pinned: Callable[[RoundRecord], int]
    ) -> None:
        """``pinned`` returns the last round of a model that a record asks to keep, or −1."""
        super().__init__(run, last, read)
        self._run: ConfiguredRun = ConfiguredRun.of(run)
        self._pinned = pinned

    @override
    async def whole_rounds(self) -> set[int]:
        older = {*self._run.kept_rounds(self._last), await self._best_round(self._last)}
        return (await super().whole_rounds() | older) - {-1}

    @override
    async def _stale_payloads(self, round_number: int, keys: list[str]) -> list[str]:
        if not await self._is_kept(round_number):
            return keys
        return await self._beside_parameters(round_number, keys) if len(keys) > 1 else []

    async def _beside_parameters(self, round_number: int, keys: list[str]) -> list[str]:
        """Return the ``keys`` of a kept round that are not needed to read its parameters."""
        record = await self.record(round_number)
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
                    record = await self.record(round_number)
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
        record = await self.record(last) if last >= 0 else None
        return self._pinned(record) if record else -1

    async def _chain_start(self, fragment: int, version: int) -> int:
        """Return the oldest version whose payloads are needed to read ``version``."""
        if "theta" in self._run.storage.stored:
            return version
        record = await self.record(self._run.schedule.round_of(fragment, version))
        return 0 if record is None else self._run.storage.base(record)
