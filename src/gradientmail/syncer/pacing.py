"""Measures the durations that the formulas of ``timing`` need."""

from collections import deque
from collections.abc import Callable

from gradientmail.exchange.records import Estimates
from gradientmail.run import Fragment, Run
from gradientmail.syncer import timing
from gradientmail.syncer.meter import Meter
from gradientmail.syncer.timing import RECENT, Pace, usual
from gradientmail.syncer.watch.watch import Watch

UNKNOWN = Estimates(step=None, quorum=None, sync=None)


class Pacing:
    """Combines this node's own timings with those in the records. Used on the loop's thread."""

    def __init__(
        self, run: Run, watch: Watch, poll_interval: float, now: Callable[[], float]
    ) -> None:
        rounds = max(2 * len(run.fragments), 8)  # so that the largest fragment is there twice
        self.uplink, self.downlink, self.worker = (
            Meter(now, lambda: watch.next_round, rounds) for _ in range(3)
        )
        self._run, self._watch, self._slow_poll = run, watch, poll_interval
        self._progress, self._roster = watch.progress, watch.roster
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

    def _transfer(self, part: Fragment) -> float:
        traffic, nbytes, rate = self._run.traffic, part.delta.nbytes, self.uplink.rate
        return timing.transfer(
            usual(self._uploads[part.index]) or (nbytes / rate if rate else None),
            delta_bytes=nbytes,
            commit_bytes=nbytes * traffic.stored / traffic.deltas,
            learners=len(self._roster.present),
        )

    @property
    def _recorded(self) -> Estimates:
        return UNKNOWN if self._progress.latest is None else self._progress.latest.estimates

    def estimates(self, step: float | None, quorum: float) -> Estimates:
        """The estimates for the record of the open round, given what was measured in it."""
        history = self._progress.history
        quorums = [history[number].quorum_seconds for number in sorted(history)]
        return Estimates(
            step=step or self._recorded.step,
            quorum=usual([*quorums, quorum]),
            sync=usual(self._syncs) or self._recorded.sync,
        )

    def pace(self, step: float | None = None) -> Pace:
        """The pace of the open round. ``step`` replaces the step time of the newest record."""
        run, known = self._run, self._recorded
        step, latest = step or known.step or 0.0, self._progress.latest
        # The full gap counts even in the warmup: a slow learner may finish no step in a short one.
        number, least = self._progress.next_round, 0.0 if run.schedule.adaptive else float("inf")
        if (period := latest.period if latest else None) and step:
            least = run.gap_seconds(period, number + 1) / step
        gap = run.schedule.gap(number, least)
        stretch = timing.STRETCH * gap * step if latest and latest.awaited else 0.0
        ahead, overlap = run.in_flight * gap, run.algorithm.overlap_steps
        if (learners := len(self._roster.present)) not in self._transfers:
            self._transfers[learners] = max(map(self._transfer, run.fragments))
        return Pace(
            poll=self._watch.poll,
            slow_poll=self._slow_poll,
            gap=gap,
            ahead=ahead if overlap is None else min(ahead, overlap),
            step=step,
            quorum=known.quorum or 0.0,
            sync=usual(self._syncs) or known.sync or 0.0,
            transfer=self._transfers[learners],
            stretch=period.wait + 3 * self._watch.poll + 2 * step if period else stretch,
        )

    def slowest(self, step: float | None = None) -> Pace:
        """The pace that a waiting node allows for: with the longest step time that it knows."""
        return self.pace(max(self._recorded.step or 0.0, self._own_step, step or 0.0))
