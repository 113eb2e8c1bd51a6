"""Tells a shared queue which nodes are alive, and which one trains on the units that it yields.

It reads this from the mailbox, so it also works in a ``DataLoader`` worker, which has no session.
Asking the session instead would need a local socket in every session, on every rank.
"""

from collections.abc import Callable
from multiprocessing import parent_process
from typing import NamedTuple

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.lease_book import LeaseBook
from gradientmail.core.exchange.records import BEAT_SECONDS, Beat
from gradientmail.mailbox.blocking import BlockingMailbox
from gradientmail.node.records import ExtendedExchange
from gradientmail.utils.open_sessions import OpenSession, process_tag


class NodeIdentity(NamedTuple):
    """A node's id, and the token of its lease, which is new in each process."""

    learner: str
    token: str


class Fleet:
    """The run's live nodes as a shared queue sees them, read from the leases by ``refresh``.

    It also finds the node that trains on this queue's units. Use it on the event loop of ``store``.
    """

    def __init__(
        self, store: BlockingMailbox, learner: str, session: Callable[[], OpenSession | None]
    ) -> None:
        """``session`` returns the reader's session, if one is open in this process."""
        self._exchange = ExtendedExchange(store.mailbox)
        self._clock = store.clock
        self._learner = learner
        self._session = session
        self._sought: OpenSession | None = None
        """The session that was open when ``node`` was last looked up."""
        self._beats: dict[str, Beat] = {}
        self._next_round: int | None = None
        self.node: NodeIdentity | None = None
        """The node that trains on this reader's units."""
        self.timeout = 2 * BEAT_SECONDS
        self._leases = LeaseBook(self.timeout)

    def has_session(self) -> bool:
        """Whether the reader's session is open in this process."""
        return self._session() is not None

    def may_find_node(self) -> bool:
        """Whether ``node`` may be out of date, since a session can open after the queue."""
        is_worker = parent_process() is not None
        return self._session() is not self._sought or (self.node is None and is_worker)

    async def refresh(self) -> None:
        """List the leases. The reader's node is that of its session, or of its parent process."""
        session = self._session()
        keys = await self._exchange.keys(layout.LEASES)
        newest = dict(sorted(layout.beats_among(keys)))
        if self.node is None or session is not self._sought or self.node.learner not in newest:
            while not await self._find_node(newest, session):  # a beat was replaced meanwhile
                keys = await self._exchange.keys(layout.LEASES)
                previous = newest
                newest = dict(sorted(layout.beats_among(keys)))
                if newest == previous:
                    break
            self._sought = session
        self._leases.observe(keys, self._clock.now())
        for learner, number in self._leases.overdue().items():
            beat = await self._exchange.beat(layout.beat_key(learner, number))
            interval = self.timeout if beat is None else beat.every
            self._leases.allow(learner, number, 2 * (interval or 0))

    async def _find_node(self, newest: dict[str, int], session: OpenSession | None) -> bool:
        """Set ``node``. Return False if its beat may be one that could not be read."""
        parent = parent_process()
        tag = process_tag()
        candidates: list[str] = []
        if session is not None:
            candidates = [learner for learner in newest if learner == session.learner_id]
        elif parent is not None:
            tag = process_tag(parent.pid)
            candidates = list(newest)
        # If a process has several nodes, the longest id that is part of the reader's wins.
        candidates.sort(
            key=lambda learner: len(learner) if learner in self._learner else 0, reverse=True
        )
        known = self._beats
        self._beats = dict[str, Beat]()
        for learner in candidates:
            key = layout.beat_key(learner, newest[learner])
            beat = known.get(key) or await self._exchange.beat(key)
            if beat is None:
                continue
            self._beats[key] = beat
            if beat.token and tag in (beat.processes or ()):
                self.node = NodeIdentity(learner, beat.token)
                self.timeout = beat.timeout or self.timeout
                self._leases = LeaseBook(self.timeout)
                return True
        self.node = None
        return len(self._beats) == len(candidates)

    def lives(self, node: str, token: str) -> bool:
        """Whether a node holds its lease. An earlier process with this node's id does not."""
        if self.node is not None and node == self.node.learner:
            return token == self.node.token
        return node in self._leases.live()

    async def quorum_size(self) -> int:
        """Read the run's ``quorum_size``; it is 1 while there is no run."""
        manifest = await self._exchange.manifest()
        return 1 if manifest is None else DiLoCo.from_json(manifest.algorithm).quorum_size

    async def training(self, *, anew: bool = False) -> set[str]:
        """The learners in the commits since the last call; none with ``anew``."""
        if anew or self._next_round is None:
            keys = await self._exchange.keys(layout.BLOBS_ROUNDS)
            self._next_round = layout.newest_commit(keys) + 1
        learners = set[str]()
        while True:
            record = await self._exchange.readable_round(self._next_round)
            if record is None:
                return learners
            learners.update(part.learner for part in record.participants)
            self._next_round += 1
