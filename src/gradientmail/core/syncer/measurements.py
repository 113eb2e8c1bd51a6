"""Measures the bandwidths and durations that set the sync interval and a node's timeouts."""

from collections import deque
from collections.abc import Callable

from gradientmail.core.exchange.records import Estimates
from gradientmail.core.run import Fragment, Run
from gradientmail.core.syncer import waits
from gradientmail.core.syncer.meter import Meter
from gradientmail.core.syncer.polling.run_poller import RunPoller
from gradientmail.core.syncer.settings import Settings
from gradientmail.core.syncer.waits import RECENT, RoundDurations, usual

UNKNOWN = Estimates(step=None, quorum=None, sync=None)


class Measurements:
    """A node's estimates of its bandwidth, its compute time and how long a round takes.

    They combine its own timings with those in the round records, and are the inputs of the
    formulas in ``waits.py``. Used on the background thread.
    """

    def __init__(
        self, run: Run, poller: RunPoller, settings: Settings, now: Callable[[], float]
    ) -> None:
        rounds = max(2 * len(run.fragments), 8)  # so that the largest fragment is there twice
        self.uplink = Meter(now, lambda: poller.next_round, rounds)
        self.downlink = Meter(now, lambda: poller.next_round, rounds)
        self.worker = Meter(now, lambda: poller.next_round, rounds)
        self._run = run
        stored = sum(map(run.storage.mean_bytes, run.fragments))
        self._commit_ratio = stored / sum(fragment.delta.nbytes for fragment in run.fragments)
        """The bytes that commits upload, for each byte of one node's deltas."""
        self._poller = poller
        self._slow_poll = settings.poll_interval
        self._commit_log = poller.commit_log
        self._roster = poller.roster
        self._uploads = [deque[float](maxlen=RECENT) for _ in run.fragments]
        self._syncs = deque[float](maxlen=RECENT)
        self._own_step = 0.0
        self._transfers: dict[int, float] = {}
        """The longest ``_transfer`` by the number of learners. Every poll asks for it."""

    def stepped(self, seconds: float) -> None:
        """Note the time of this learner's steps."""
        self._own_step = seconds

    def uploaded(self, fragment: int, seconds: float) -> None:
        """Note the time that the upload of a delta took."""
        self._uploads[fragment].append(seconds)
        self._transfers.clear()

    def committed(self, seconds: float) -> None:
        """Note the time from closing a round until its record was stored."""
        self._syncs.append(seconds)

    def _transfer(self, fragment: Fragment) -> float:
        nbytes = fragment.delta.nbytes
        rate = self.uplink.rate
        return waits.transfer(
            usual(self._uploads[fragment.index]) or (nbytes / rate if rate else None),
            delta_bytes=nbytes,
            commit_bytes=nbytes * self._commit_ratio,
            learners=len(self._roster.present),
        )

    @property
    def _recorded(self) -> Estimates:
        return UNKNOWN if self._commit_log.latest is None else self._commit_log.latest.estimates

    def estimates(self, step: float | None, quorum: float) -> Estimates:
        """The estimates for the record of the open round, given what was measured in it."""
        history = self._commit_log.history
        quorums = [history[number].quorum_seconds for number in sorted(history)]
        return Estimates(
            step=step or self._recorded.step,
            quorum=usual([*quorums, quorum]),
            sync=usual(self._syncs) or self._recorded.sync,
        )

    def durations(self, step: float | None = None) -> RoundDurations:
        """The durations of the open round. ``step`` replaces the newest record's step time."""
        run = self._run
        known = self._recorded
        latest = self._commit_log.latest
        step = step or known.step or 0.0
        outlook = run.timing.outlook(latest, step=step, poll=self._poller.poll)
        ahead = run.in_flight * outlook.gap
        overlap = run.algorithm.overlap_steps
        learners = len(self._roster.present)
        if learners not in self._transfers:
            self._transfers[learners] = max(map(self._transfer, run.fragments))
        return RoundDurations(
            poll=self._poller.poll,
            slow_poll=self._slow_poll,
            gap=outlook.gap,
            ahead=ahead if overlap is None else min(ahead, overlap),
            step=step,
            quorum=known.quorum or 0.0,
            sync=usual(self._syncs) or known.sync or 0.0,
            transfer=self._transfers[learners],
            stretch=outlook.stretch,
            awaited=outlook.awaited,
        )

    def slowest(self, step: float | None = None) -> RoundDurations:
        """The durations that a waiting node allows for, with the longest known step time."""
        return self.durations(max(self._recorded.step or 0.0, self._own_step, step or 0.0))
