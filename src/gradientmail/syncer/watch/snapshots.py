"""Finds the snapshot records of open rounds, with few requests."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

from gradientmail.clock import Signal
from gradientmail.errors import ProtocolError
from gradientmail.exchange.exchange import LISTED_ROUNDS, Exchange
from gradientmail.exchange.records import SnapshotRecord
from gradientmail.syncer.watch.progress import Progress
from gradientmail.syncer.watch.roster import Roster

ASKED_BY_KEY = 12
"""At most this many snapshots are requested by key at once. For more, a listing is cheaper."""
SHARE = 3
"""At each poll the closer requests ``1 / SHARE`` of the missing snapshots, in rotation."""


class Snapshots:
    """The raw snapshot records that a node has found. Used on the loop's thread.

    Snapshots tend to arrive together. So a poll requests a few, and the rest only if it finds one.
    """

    def __init__(
        self, exchange: Exchange, progress: Progress, roster: Roster, own: str, changed: Signal
    ) -> None:
        """``own`` is this node's learner id. ``changed`` is set whenever a record is new."""
        self._exchange, self._progress, self._roster = exchange, progress, roster
        self._own, self._changed = own, changed
        self._found: dict[int, dict[str, bytes]] = {}
        self._turns: Counter[int] = Counter()
        """By round, the place in the rotation over its missing learners."""
        self.were_late = False
        """Whether the last listing held snapshots of rounds that were already committed."""
        self._late: dict[str, SnapshotRecord] = {}

    def of(self, number: int) -> dict[str, bytes]:
        """The records of a round, by learner."""
        return self._found.get(number, {})

    def others_in(self, number: int) -> int:
        """How many other learners have a record in the round."""
        return len(self.of(number).keys() - {self._own})

    def missing(self, number: int) -> list[str]:
        """The other live learners without a known record in the round, sorted."""
        found = self.of(number)
        return [who for who in self._roster.others if who not in found]

    def add(self, number: int, learner: str, record: bytes) -> None:
        """Remember a record, which may be this node's own."""
        if number >= self._progress.next_round and self.of(number).get(learner) != record:
            self._found.setdefault(number, {})[learner] = record
            self._changed.set()

    def forget_others(self, number: int) -> None:
        """Forget the other learners' records of this round: they may have published new ones."""
        self._found[number] = {who: raw for who, raw in self.of(number).items() if who == self._own}

    def forget(self, number: int, learner: str) -> None:
        """Forget a record, so that a later poll finds it again."""
        self.of(number).pop(learner, None)

    def forget_closed(self) -> None:
        """Forget the rounds that are committed."""
        for known in (self._found, self._turns):
            for number in [one for one in known if one < self._progress.next_round]:
                del known[number]

    def take_late(self) -> Sequence[SnapshotRecord]:
        """Each learner's newest sound record that has missed its round, since the last call."""
        late, self._late = self._late, dict[str, SnapshotRecord]()
        return [one for one in late.values() if one.steps > 0 and one.tokens > 0]

    async def list(self, number: int) -> None:
        """List and read the round's records, including those of unknown learners."""
        listed = await self._exchange.snapshots(number - LISTED_ROUNDS)
        late = dict[str, int]()
        for found, who in listed:
            record = self._progress.history.get(found)
            if record and not record.part_of(who) and who not in dict(record.rejected):
                late[who] = found
        for raw in await asyncio.gather(*map(self._exchange.snapshot, late.values(), late)):
            with suppress(ProtocolError):
                report = SnapshotRecord.from_bytes(raw or b"")
                self._late[report.learner] = report
        # Only now, since it makes the sweep delete them.
        self.were_late = any(found < self._progress.next_round for found, _ in listed)
        seen = self.of(number)
        await self._ask(number, [who for at, who in listed if at == number and who not in seen])

    async def ask_for_all(self, number: int) -> None:
        """Request all missing records of the round, by key or by listing if that is cheaper."""
        missing = self.missing(number)
        await (self.list(number) if len(missing) > ASKED_BY_KEY else self._ask(number, missing))

    async def poll_as_closer(self, number: int) -> None:
        """Request the next share of the missing records, unless that takes too many requests."""
        share = -(-len(self.missing(number)) // SHARE)
        if share <= ASKED_BY_KEY:
            turned = self._turned(number, share)
            if await self._ask(number, turned[:share]):
                await self._ask(number, turned[share:])

    async def poll_as_learner(self, number: int) -> None:
        """Request the next missing record, and that of the fastest learner, which comes first."""
        asked, latest = self._turned(number, 1)[:1], self._progress.latest
        if latest is not None and latest.round + 1 == number and not self.others_in(number):
            steps = {self._own: 0} | {part.learner: part.steps for part in latest.participants}
            fastest = max(steps, key=steps.__getitem__)
            if fastest in self._roster.live and fastest not in (self._own, *asked):
                asked = [*asked, fastest]
        if await self._ask(number, asked):
            await self.ask_for_all(number)

    def _turned(self, number: int, by: int) -> Sequence[str]:
        """The missing learners, rotated by ``by`` places more than the last time."""
        missing = self.missing(number)
        turn = self._turns[number] = (self._turns[number] + by) % max(len(missing), 1)
        return missing[turn:] + missing[:turn]

    async def _ask(self, number: int, learners: Sequence[str]) -> bool:
        """Request these learners' records, and return whether any exists."""

        async def ask(learner: str) -> bool:
            record = await self._exchange.snapshot(number, learner)
            if record is not None:
                self.add(number, learner, record)
            return record is not None

        return any(await asyncio.gather(*map(ask, learners)))
