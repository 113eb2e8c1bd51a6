"""Keeps older models from garbage collection: those that ``keep_every`` asks for, and the best.

Of such a version, only the parameters stay. With incremental commits, it needs its *chain* instead:
the full version that its record names, and the updates since. The chain is deleted once a record
says that the version itself is stored in full.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
from typing import override

from gradientmail.algorithm.older_versions import DIGITS
from gradientmail.algorithm.run import ConfiguredRun
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.syncer.retention import Retention, round_of
from gradientmail.features.history.fields import HistoryRound
from gradientmail.features.metrics.best import best_round


def kept_versions(
    run: ConfiguredRun, fragment: int, last: int, latest: RoundRecord | None
) -> list[int]:
    """Return the fragment's versions in the older models and the best, without the initial one.

    ``latest`` is the record of the newest round, ``last``, if that is readable.
    """
    newest = run.schedule.version_after(fragment, last)
    best = run.schedule.version_after(fragment, best_round(latest) if latest else -1)
    return sorted({*run.older_versions(newest), best} - {0})


async def whole_records(retention: Retention) -> list[RoundRecord | None]:
    """Return the records of the rounds whose parameters are kept; None for an unreadable one."""
    run = ConfiguredRun.of(retention.run)
    last = retention.last
    latest = await retention.record(last) if last >= 0 else None
    newest = range(last + 1)[-2 * len(run.fragments) :]
    rounds = {*newest, *run.kept_rounds(last), best_round(latest) if latest else -1} - {-1}
    return [await retention.record(number) for number in sorted(rounds)]


class KeptVersions(Retention):
    """The ``Retention`` of a run that keeps older versions, or has incremental commits."""

    @override
    async def stale(self, keys: Iterable[str]) -> list[str]:
        stale = list[str]()
        payloads = defaultdict[int, list[str]](list)
        for key in await super().stale(keys):
            if key.startswith(layout.BLOBS_ROUNDS):
                payloads[round_of(key) or 0].append(key)
            else:
                stale.append(key)
        for round_number, round_keys in payloads.items():
            stale += await self._unneeded(round_number, round_keys)
        return stale

    @override
    async def expired(self) -> list[str]:
        schedule = self.run.schedule
        keys = await super().expired()
        for fragment, version in await self._released():
            start = await self._chain_start(fragment, version, self.last - 1)
            for older in range(max(start, 1), version + 1):
                round_number = schedule.round_of(fragment, older)
                if not await self._is_in_chain(round_number):
                    record = await self.record(round_number)
                    keys += [ref.key for ref in record.payloads] if record else []
        return await self.stale(dict.fromkeys(keys))

    async def _released(self) -> list[tuple[int, int]]:
        """The fragments and versions whose chains round ``last`` may have made unnecessary."""
        run = ConfiguredRun.of(self.run)
        fragment = run.schedule.fragment(self.last)
        newest = run.schedule.version(self.last)
        versions = await self._in_full(fragment, self.last)
        versions -= await self._in_full(fragment, self.last - 1)
        versions.add(newest - 2)
        if run.rules.keep_every is None:
            versions |= {*run.older_versions(newest - 1)} - {*run.older_versions(newest)}
        released = [(fragment, version) for version in sorted(versions)]
        former_best = await self._best_round(self.last - 1)
        if former_best != await self._best_round(self.last):
            indices = range(len(run.fragments))
            released += [
                (index, run.schedule.version_after(index, former_best)) for index in indices
            ]
        return [(index, version) for index, version in released if version > 0]

    async def _unneeded(self, round_number: int, keys: list[str]) -> list[str]:
        """Return the ``keys`` of an older round's payloads that no kept version is read from."""
        fragment = self.run.schedule.fragment(round_number)
        version = self.run.schedule.version(round_number)
        is_in_chain = await self._is_in_chain(round_number)
        if not (is_in_chain or version in await self._kept_from(round_number)):
            return keys
        if len(keys) == 1 and version not in await self._in_full(fragment, self.last):
            return []  # it is the needed one, and no record has to be read
        record = await self.record(round_number)
        if record is None:
            return []
        needed = [record.theta.key]
        if is_in_chain and record.update is not None:
            needed.append(record.update.payload.key)
        return [key for key in keys if key not in needed]

    async def _is_in_chain(self, round_number: int) -> bool:
        """Whether an older round is in the chain of a version that is kept."""
        if "theta" in self.run.storage.stored:
            return False
        fragment = self.run.schedule.fragment(round_number)
        version = self.run.schedule.version(round_number)
        chained = await self._kept_from(round_number) - await self._in_full(fragment, self.last)
        if not chained:
            return False
        return await self._chain_start(fragment, min(chained), self.last) <= version

    async def _kept_from(self, round_number: int) -> set[int]:
        """The next few versions that are kept, from the one of ``round_number`` on."""
        run = ConfiguredRun.of(self.run)
        fragment = run.schedule.fragment(round_number)
        version = run.schedule.version(round_number)
        newest = run.schedule.version_after(fragment, self.last)
        best = run.schedule.version_after(fragment, await self._best_round(self.last))
        older = run.older_versions(newest)
        index = bisect_left(older, version)
        kept = (*older[index : index + len(DIGITS)], best, newest - 1)
        return {later for later in kept if later >= version}

    async def _best_round(self, last: int) -> int:
        """The last round of the best model after round ``last``; −1 if there is none."""
        record = await self.record(last) if last >= 0 else None
        return best_round(record) if record else -1

    async def _in_full(self, fragment: int, last: int) -> set[int]:
        """The fragment's versions that are stored in place of their chains after round ``last``."""
        newest = last - (last - fragment) % len(self.run.fragments)
        record = await self.record(newest) if newest >= 0 else None
        return set(HistoryRound.of(record).older_whole if record else ())

    async def _chain_start(self, fragment: int, version: int, last: int) -> int:
        """The oldest version whose payloads are needed to read ``version`` after round ``last``."""
        if "theta" in self.run.storage.stored or version in await self._in_full(fragment, last):
            return version
        record = await self.record(self.run.schedule.round_of(fragment, version))
        return 0 if record is None else self.run.storage.base(record)
