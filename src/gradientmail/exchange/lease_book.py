"""One observer's view of all leases: which learners live, and which have long been silent.

No wall clock is compared: an observer notes on its own clock when it last saw a learner's newest
beat change.
"""

import math
from collections.abc import Iterable

from gradientmail.exchange import layout
from gradientmail.exchange.layout import beats_among

KEPT_TIMEOUTS = 20
KEPT_SECONDS = 3600.0


def kept_seconds(timeout: float) -> float:
    """Seconds for which a lease must be seen unchanged before it may be swept."""
    return max(KEPT_TIMEOUTS * timeout, KEPT_SECONDS)


class LeaseBook:
    """One observer's view of all leases, on its own clock. Pure bookkeeping.

    Every node consults its book at every poll. The work is therefore proportional to the leases
    that changed, not to the number of learners.
    """

    def __init__(self, timeout: float) -> None:
        """``timeout`` seconds without a change make a lease stale."""
        self._timeout = timeout
        self._listed: tuple[str, ...] = ()
        self._keys: frozenset[str] = frozenset()
        """The keys of the last listing, in order and as a set."""
        self._newest: dict[str, tuple[int, float]] = {}
        """By learner: its newest beat, and when that was first seen."""
        self._observed_at = -math.inf
        self._live: frozenset[str] = frozenset()
        """The cached set of live learners. It is valid until ``_first_end``."""
        self._first_end = math.inf
        """No lease in ``_live`` expires before this time. Renewals only postpone the expiry."""
        self._live_when_listed = self._live
        self._asked: dict[str, int] = {}
        """By learner, the last beat that was passed to ``allow``."""
        self._extended: dict[str, float] = {}
        """By learner, its longer timeout. A dead learner's stays for that long after its expiry,
        since a round that has waited for it has yet to close."""
        self.longest_timeout = timeout
        """The longest of those timeouts, or the observer's. Any thread may read it."""

    def observe(self, keys: Iterable[str], now: float) -> None:
        """Record a listing of ``leases/``, made at ``now``."""
        self._forgive_blindness(now)
        listed = tuple(keys)
        if listed != self._listed:  # most listings equal the previous one
            self._take_in(listed, now)
        self._live_when_listed = self.live(now)
        self._extended = {
            who: seconds
            for who, seconds in self._extended.items()
            if who in self._newest and now < self._newest[who][1] + self._timeout + seconds
            if self._newest[who][0] <= self._asked.get(who, -1) + 1  # else it renews in time
        }
        self.longest_timeout = max(self._extended.values(), default=self._timeout)

    def _take_in(self, listed: tuple[str, ...], now: float) -> None:
        before, keys = self._keys, frozenset(listed)
        self._listed, self._keys = listed, keys
        changed: set[str] = set()
        for learner, number in beats_among(keys - before):
            newest = self._newest.get(learner)
            if newest is None or number > newest[0]:
                self._newest[learner] = (number, now)
                changed.add(learner)
        # Renewals delete older beats. Only the loss of a learner's newest beat matters.
        fallen = {
            who for who, number in beats_among(before - keys) if self._newest[who][0] == number
        }
        gone = self._fall_back(fallen, now) if fallen else fallen
        came = (changed | fallen) - gone - self._live
        if gone or came:
            self._live = (self._live - gone) | came
            self._first_end = min(self._first_end, now + self._timeout)

    def _fall_back(self, fallen: set[str], now: float) -> set[str]:
        """Fall back to each learner's highest remaining beat; return the learners with none."""
        left: dict[str, int] = {}
        for learner, number in beats_among(self._keys):
            if learner in fallen:
                left[learner] = max(number, left.get(learner, number))
        for learner in fallen - left.keys():
            del self._newest[learner]
            self._asked.pop(learner, None)
        self._newest |= {learner: (number, now) for learner, number in left.items()}
        return fallen - left.keys()

    def live(self, now: float) -> frozenset[str]:
        """The learners in the last listing whose newest beat changed within the timeout.

        While nothing changes it returns the same object, so callers may compare with ``is``.
        """
        if self._first_end < now:
            ends = {who: changed + self._timeout for who, (_, changed) in self._newest.items()}
            live = frozenset(who for who, end in ends.items() if now <= end)
            if live != self._live:
                self._live = live
            self._first_end = min((ends[who] for who in live), default=math.inf)
        return self._live

    def has_lost(self, now: float) -> bool:
        """Whether a lease that was live at the last listing has expired by ``now``."""
        return self.live(now) is not self._live_when_listed

    def lapsed(self, among: frozenset[str], now: float) -> dict[str, int]:
        """By learner, the newest beat of each expired lease that ``allow`` may still extend."""
        live = self.live(now)
        expired = () if among is live else (who for who in among - live if who in self._newest)
        beats = {who: self._newest[who][0] for who in expired}
        return {who: beat for who, beat in beats.items() if self._asked.get(who) != beat}

    def allow(self, learner: str, beat: int, seconds: float) -> None:
        """Give a beat a timeout of ``seconds``, if that is longer; an hour at most."""
        number, changed = self._newest.get(learner, (None, 0.0))
        if number == beat != self._asked.get(learner):
            timeout = max(self._timeout, min(seconds, KEPT_SECONDS))
            self._newest[learner] = beat, changed + (timeout - self._timeout)
            self._asked[learner] = beat
            if timeout > self._timeout:
                self._extended[learner] = timeout
                self.longest_timeout = max(self.longest_timeout, timeout)
        self._first_end = -math.inf

    def newest_beat(self, learner: str) -> int:
        """The number of a learner's newest beat, 0 without one."""
        return self._newest.get(learner, (0, 0.0))[0]

    def listed(self) -> frozenset[str]:
        """All learners that have a beat, live or stale."""
        return frozenset(self._newest)

    def silent(self, seconds: float) -> list[str]:
        """The keys of all beats of the learners whose leases have not changed for ``seconds``.

        Time counts only up to the last listing, since a learner may have renewed after it.
        """
        now = self._observed_at
        silent = {who for who, (_, changed) in self._newest.items() if now - changed > seconds}
        beats = sorted(
            beat for beat in beats_among(self._keys if silent else ()) if beat[0] in silent
        )
        return [layout.beat_key(who, number) for who, number in beats]

    def _forgive_blindness(self, now: float) -> None:
        """Extend all leases by the time in which this node could observe nothing.

        After an outage of the store or a pause of this process, every beat seems old. The other
        learners either could not renew, or renewed without this node seeing it. So at most half a
        timeout of the time between two listings counts against a lease.
        """
        blind = now - self._observed_at - self._timeout / 2
        if 0 < blind < math.inf:
            self._newest = {
                learner: (beat, changed + blind)
                for learner, (beat, changed) in self._newest.items()
            }
            self._first_end = -math.inf  # recompute: a lease that seemed expired may be live again
        self._observed_at = now
