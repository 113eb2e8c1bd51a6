"""Tracks which nodes take part in the run, and reports those that join or leave.

A process that is killed leaves its lease behind. A node that joins later cannot tell the lease's
age, so its owner counts as *live* until the lease times out. If the lease looks abandoned, it is
*left over*: rounds still wait for its owner, but the log and ``batch_size`` ignore it.
"""

import math
from collections.abc import Callable, Collection, Iterable

from gradientmail.core.exchange import layout, node_ids
from gradientmail.core.exchange.lease_book import LeaseBook, kept_seconds
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.events import Event, LearnerAppeared, LearnerLeft, LearnerLost, LeasesLeftOver
from gradientmail.events.base import of_each


class Roster:
    """The run's live nodes, as one node knows them from the leases.

    It emits an event when a node joins, leaves or is lost, and does no I/O. Used on the background
    thread.
    """

    def __init__(self, learner: str, lease_timeout: float, emit: Callable[[Event], None]) -> None:
        """``learner`` is this node's id. Its own lease never counts as timed out."""
        self._learner = learner
        self._lease_timeout = lease_timeout
        self._emit = emit
        self.book = LeaseBook(lease_timeout)
        self._holders = frozenset({learner})
        """All nodes whose leases have not timed out."""
        self.trains = not node_ids.is_merger(learner)
        """Whether this node uploads snapshots, rather than only merging those of others."""
        self.live = self._holders if self.trains else frozenset[str]()
        """The nodes that train, and whose leases have not timed out."""
        self.present = self.live
        """The ``live`` nodes, without those whose leases seem to be left by killed processes."""
        self.others: tuple[str, ...] = ()
        """The ``live`` nodes except this one, sorted."""
        self.next_expiry = math.inf
        """The time at which the first lease of another node may expire."""
        self._left_over: dict[str, int | None] = {}
        """By learner, the newest heartbeat of each leftover lease."""
        self.flushed: dict[str, set[str | None]] = {}
        """The other nodes whose last snapshot was final, with the process tokens seen since."""

    def find_left_over(self, keys: Iterable[str], records: Collection[RoundRecord]) -> None:
        """Mark a lease as left over if it is not new, and its node is in none of ``records``.

        A lease is new if its number directly follows the one that garbage collection has noted (see
        ``exchange/lease.py``).
        """
        known = {part.learner for record in records for part in record.participants}
        known |= {node for record in records for node, _ in record.rejected} | {self._learner}
        first_beat = max((layout.parse_swept_key(key) or 0 for key in keys), default=0) + 1
        beats = {
            node: self.book.newest_beat(node)
            for node in self.book.live()
            if node not in known and not node_ids.is_merger(node)
        }
        self._left_over = {
            node: beat for node, beat in beats.items() if records and (beat or 0) > first_beat
        }
        if self._left_over:
            self._emit(LeasesLeftOver(learners=tuple(sorted(self._left_over))))

    def update(self, excluded: Collection[str]) -> bool:
        """Update from the lease ``book``. Return whether a node has joined or left.

        Other nodes that are ``excluded`` count as having left.
        """
        leases = self.book.live().items()
        expiries = {node: expiry for node, expiry in leases if node not in excluded}
        expiries.pop(self._learner, None)
        self.next_expiry = min(expiries.values(), default=math.inf)
        old = self._left_over.items()
        self._left_over = {node: beat for node, beat in old if self.book.newest_beat(node) == beat}
        holders = frozenset({*expiries, self._learner})
        live = frozenset(node for node in holders if not node_ids.is_merger(node))
        has_changed = holders != self._holders
        present = live.difference(self._left_over)
        self._report_changes(present, excluded)
        self._holders = holders
        self.live = live
        self.present = present
        self.others = tuple(sorted(live - {self._learner}))
        return has_changed

    def lives(self, node: str | None) -> bool:
        """Whether a node holds a lease that has not timed out, even if it does not train."""
        return node in self._holders

    def merger_beats(self) -> dict[str, int | None]:
        """Return the newest heartbeat's number of each node that has a lease but only merges."""
        return {node: self.book.newest_beat(node) for node in self._holders - self.live}

    def observe_round(self, record: RoundRecord) -> None:
        """Note that a commit's participants are alive, and which of them sent final snapshots."""
        for part in record.participants:
            self._left_over.pop(part.learner, None)
            if part.final and part.learner != self._learner:
                self.flushed.setdefault(part.learner, set())
            else:
                self.flushed.pop(part.learner, None)

    def restarted(self) -> set[str]:
        """Return the nodes whose id a new process has taken since their final snapshot."""
        return {learner for learner, tokens in self.flushed.items() if len(tokens) > 1}

    def silent_beats(self) -> list[str]:
        """Return the keys of other nodes' heartbeats that are old enough to delete."""
        own = layout.beats_prefix(self._learner)
        silent = self.book.silent(kept_seconds(self._lease_timeout))
        return [key for key in silent if not key.startswith(own)]

    def _report_changes(self, present: frozenset[str], excluded: Collection[str]) -> None:
        gone = self.present - present
        lost = {
            node for node in gone.difference(excluded) if self.book.newest_beat(node) is not None
        }
        for kind, learners in (
            (LearnerAppeared, sorted(present - self.present)),
            (LearnerLost, sorted(lost)),
            (LearnerLeft, sorted(gone - lost)),
        ):
            for event in of_each(kind, learners):
                self._emit(event)
