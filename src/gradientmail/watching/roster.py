"""Tracks which learners take part in the run, and reports those that join or leave.

A process that is killed leaves its lease behind. A node that joins later cannot tell the lease's
age, so the learner counts as *live* until the lease times out. If the lease looks abandoned, it is
*left over*: rounds still wait for its learner, but the log and ``batch_size`` ignore it.
"""

from collections.abc import Callable, Collection, Iterable, Sequence

from gradientmail.events import Event, LearnerAppeared, LearnerLeft, LearnerLost, LeasesLeftOver
from gradientmail.events.base import SEVERAL, of_each
from gradientmail.exchange import layout
from gradientmail.exchange.lease_book import LeaseBook, kept_seconds
from gradientmail.exchange.records import RoundRecord


class Roster:
    """The learners that one node knows of. It does no I/O. Used on the loop's thread."""

    def __init__(
        self, learner: str, lease_timeout: float, announce: Callable[[Event], None]
    ) -> None:
        """``learner`` is this node's id. It always counts as live."""
        self._learner = learner
        self._lease_timeout = lease_timeout
        self._announce = announce
        self.book = LeaseBook(lease_timeout)
        self.live = frozenset({learner})
        """The learners whose leases have not timed out."""
        self.present = self.live
        """The live learners, without those whose leases are left over."""
        self.ordered: tuple[str, ...] = (learner,)
        """The live learners, sorted."""
        self._left_over: dict[str, int] | None = None
        """By learner, the newest beat of each leftover lease. None before the first listing."""
        self._first_beats: dict[str, int] = {}
        """By learner, its newest beat when this node joined. A learner is removed from here once it
        appears in a round."""

    def update(self, keys: Sequence[str], now: float, records: Collection[RoundRecord]) -> bool:
        """Follow the listing that ``book`` observed at ``now``. Return whether ``live`` changed.

        ``records`` are those of the last rounds.
        """
        live = self.book.live(now)
        if self._learner not in live:
            live |= {self._learner}
        if self._left_over is None:
            self._find_left_over(live, keys, records)
        if live is self.live is self.present:  # nearly always
            return False
        present = live - self._not_renewed() if self._left_over else live
        if present != self.present:
            self._report_changes(present)
        has_changed = live != self.live
        if has_changed:
            self.ordered = tuple(sorted(live))
        self.live, self.present = live, present
        return has_changed

    def lapsed(self, now: float) -> dict[str, int]:
        """The others' beats that have expired since the last ``update``, and may be extended."""
        beats = self.book.lapsed(self.live, now)
        beats.pop(self._learner, None)
        return beats

    def is_silent_since_joining(self, learner: str) -> bool:
        """Whether a learner has neither renewed nor been in a round since this node joined."""
        return self._first_beats.get(learner) == self.book.newest_beat(learner)

    def observe_round(self, record: RoundRecord) -> None:
        """Mark the learners in a committed round as active, whatever their leases show."""
        for part in record.participants:
            (self._left_over or {}).pop(part.learner, None)
            self._first_beats.pop(part.learner, None)
        for learner, _ in record.rejected:
            self._first_beats.pop(learner, None)

    def add_left_over(self, missing: Iterable[str]) -> bool:
        """Mark the leases of ``missing`` learners as left over if they seem abandoned.

        A lease qualifies if, since this node joined, it has not been renewed and its learner has
        been in no round. Nothing is marked unless more than ``SEVERAL`` leases qualify. Returns
        whether any was marked.
        """
        first = self._first_beats
        silent = {who: first[who] for who in missing if self.is_silent_since_joining(who)}
        if len(silent) <= SEVERAL:
            return False
        self._left_over = (self._left_over or {}) | silent
        self.present = self.present.difference(silent)
        self._announce(LeasesLeftOver(learners=tuple(sorted(silent))))
        return True

    def silent_beats(self) -> list[str]:
        """The keys of others' beats that are old enough to be swept."""
        own = layout.beats_prefix(self._learner)
        silent = self.book.silent(kept_seconds(self._lease_timeout))
        return [key for key in silent if not key.startswith(own)]

    def _report_changes(self, present: frozenset[str]) -> None:
        gone = sorted(self.present - present)
        listed = self.book.listed() if gone else frozenset[str]()
        for kind, learners in (
            (LearnerAppeared, sorted(present - self.present)),
            (LearnerLost, [who for who in gone if who in listed]),
            (LearnerLeft, [who for who in gone if who not in listed]),
        ):
            for event in of_each(kind, learners):
                self._announce(event)

    def _find_left_over(
        self, live: frozenset[str], keys: Iterable[str], records: Collection[RoundRecord]
    ) -> None:
        """At the first listing, find leases that are probably those of dead processes.

        A lease counts as left over if it is not new, and its learner is in none of the last rounds.
        It counts as new if its beat number is at most one above the number in the sweep's note. A
        learner without earlier beats begins at that number (see ``exchange/lease.py``).
        """
        known = {part.learner for record in records for part in record.participants}
        known |= {who for record in records for who, _ in record.rejected} | {self._learner}
        swept = max((layout.parse_swept_key(key) or 0 for key in keys), default=0)
        self._first_beats = {who: self.book.newest_beat(who) for who in live - {self._learner}}
        beats = {who: self._first_beats[who] for who in live - known if records}
        self._left_over = {who: beat for who, beat in beats.items() if beat > swept + 1}
        if self._left_over:
            self._announce(LeasesLeftOver(learners=tuple(sorted(self._left_over))))

    def _not_renewed(self) -> frozenset[str]:
        """The learners with leftover leases that have still not renewed them."""
        old = self._left_over or {}
        for who in [who for who, beat in old.items() if self.book.newest_beat(who) != beat]:
            del old[who]
        return frozenset(old)
