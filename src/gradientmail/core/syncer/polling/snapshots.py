"""Finds the snapshot records of open rounds, with few requests."""

import asyncio
import math
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

from gradientmail.core.exchange.exchange import LISTED_ROUNDS, Exchange
from gradientmail.core.exchange.records import SnapshotRecord
from gradientmail.core.syncer.polling.commit_log import CommitLog
from gradientmail.core.syncer.polling.roster import Roster
from gradientmail.errors import ProtocolError
from gradientmail.utils.clock import Signal

ASKED_BY_KEY = 12
"""At most this many snapshots are requested by key at once. For more, a listing is cheaper."""
SHARE = 3
"""At each poll the aggregator requests ``1 / SHARE`` of the missing snapshots, in rotation."""


class FoundSnapshots:
    """Polls for open rounds' snapshot records, and caches them. Used on the background thread.

    Snapshots tend to arrive together. So a poll requests a few, and the rest only if it finds one.
    """

    def __init__(
        self, exchange: Exchange, commit_log: CommitLog, roster: Roster, own: str, changed: Signal
    ) -> None:
        """``own`` is this node's learner id. ``changed`` is set whenever a record is new."""
        self._exchange = exchange
        self._commit_log = commit_log
        self._roster = roster
        self._own = own
        self._changed = changed
        self._found: dict[int, dict[str, bytes]] = {}
        self._turns: Counter[int] = Counter()
        """By round, the place in the rotation over its missing learners."""
        self.were_late = False
        """Whether the last listing showed snapshots that no commit's garbage collection deletes."""
        self._late: dict[str, SnapshotRecord] = {}

    def of(self, round_number: int) -> dict[str, bytes]:
        """Return the undecoded snapshot records that were found for an open round, by node."""
        return self._found.get(round_number, {})

    def others_in(self, round_number: int) -> int:
        """Return how many other nodes are known to have a snapshot in the round."""
        return len(self.of(round_number).keys() - {self._own})

    def missing(self, round_number: int) -> list[str]:
        """Return the other live nodes of which no snapshot is known in the round, sorted."""
        found = self.of(round_number)
        return [learner for learner in self._roster.others if learner not in found]

    def add(self, round_number: int, learner: str, record: bytes) -> None:
        """Remember a node's snapshot record for an open round, and signal it if it is new."""
        if (
            round_number >= self._commit_log.next_round
            and self.of(round_number).get(learner) != record
        ):
            self._found.setdefault(round_number, {})[learner] = record
            self._changed.set()

    def forget_others(self, round_number: int) -> None:
        """Forget the other learners' records of this round: they may have published new ones."""
        self._found[round_number] = {
            learner: raw for learner, raw in self.of(round_number).items() if learner == self._own
        }

    def forget(self, round_number: int, learner: str) -> None:
        """Forget a record, so that a later poll finds it again."""
        self.of(round_number).pop(learner, None)

    def forget_closed(self) -> None:
        """Forget the snapshot records of the rounds that are committed."""
        for known in (self._found, self._turns):
            for round_number in list(known):
                if round_number < self._commit_log.next_round:
                    del known[round_number]

    def take_late(self) -> Sequence[SnapshotRecord]:
        """Return each node's newest snapshot that came too late for its round, once only."""
        late = self._late
        self._late = dict[str, SnapshotRecord]()
        return [record for record in late.values() if record.steps > 0 and record.tokens > 0]

    async def list(self, round_number: int) -> None:
        """List and read the round's records, including those of unknown learners."""
        listed = await self._exchange.snapshots(round_number - LISTED_ROUNDS)
        late = dict[str, int]()
        for listed_round, learner in listed:
            record = self._commit_log.history.get(listed_round)
            if record and not record.part_of(learner) and learner not in dict(record.rejected):
                late[learner] = listed_round
        for raw in await asyncio.gather(*map(self._exchange.snapshot, late.values(), late)):
            with suppress(ProtocolError):
                report = self._exchange.types.snapshot.from_bytes(raw or b"")
                self._late[report.learner] = report
        # Set this only after reading them, since it makes garbage collection delete them.
        swept_round = self._commit_log.next_round - 2  # the last commit's deletions may be running
        self.were_late = bool(late) or any(number <= swept_round for number, _ in listed)
        seen = self.of(round_number)
        await self._ask(
            round_number,
            [
                learner
                for listed_round, learner in listed
                if listed_round == round_number and learner not in seen
            ],
        )

    async def ask_for_all(self, round_number: int) -> None:
        """Request all missing records of the round, by key or by listing if that is cheaper."""
        missing = self.missing(round_number)
        if len(missing) > ASKED_BY_KEY:
            await self.list(round_number)
        else:
            await self._ask(round_number, missing)

    async def poll_as_aggregator(self, round_number: int) -> None:
        """Request a third of the missing snapshot records, and the rest if one is found.

        It does nothing if so many are missing that ``list`` is cheaper.
        """
        share = math.ceil(len(self.missing(round_number)) / SHARE)
        if share <= ASKED_BY_KEY:
            rotated = self._rotated(round_number, share)
            if await self._ask(round_number, rotated[:share]):
                await self._ask(round_number, rotated[share:])

    async def poll_as_learner(self, round_number: int) -> None:
        """Find out with at most two requests whether other nodes have begun to publish the round.

        It asks for one missing snapshot, and the fastest node's. If either exists, it asks for all.
        """
        asked = self._rotated(round_number, 1)[:1]
        latest = self._commit_log.latest
        if (
            latest is not None
            and latest.round + 1 == round_number
            and not self.others_in(round_number)
        ):
            steps = {self._own: 0} | {part.learner: part.steps for part in latest.participants}
            fastest = max(steps, key=steps.__getitem__)
            if fastest in self._roster.live and fastest not in (self._own, *asked):
                asked = [*asked, fastest]
        if await self._ask(round_number, asked):
            await self.ask_for_all(round_number)

    def _rotated(self, round_number: int, by: int) -> Sequence[str]:
        """The missing learners, rotated by ``by`` places more than the last time."""
        missing = self.missing(round_number)
        turn = (self._turns[round_number] + by) % max(len(missing), 1)
        self._turns[round_number] = turn
        return missing[turn:] + missing[:turn]

    async def _ask(self, round_number: int, learners: Sequence[str]) -> bool:
        """Request these learners' records, and return whether any exists."""

        async def ask(learner: str) -> bool:
            record = await self._exchange.snapshot(round_number, learner)
            if record is not None:
                self.add(round_number, learner, record)
            return record is not None

        return any(await asyncio.gather(*map(ask, learners)))
