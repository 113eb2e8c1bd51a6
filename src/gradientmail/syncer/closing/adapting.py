"""Decides at each commit whom the next round waits for, and an adaptive run's period.

``period.choose`` has the rule. A fixed period is its floor, and rounds grow for a slow link up to
``timing.STRETCH`` times. A learner that misses a round still writes its snapshot's record, so that
the closer learns what it needs.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from statistics import fmean, median_low
from typing import NamedTuple

from gradientmail.algorithm import period
from gradientmail.algorithm.period import Capacity, Choice
from gradientmail.exchange.layout import is_merger
from gradientmail.exchange.records import Period, RoundRecord, SnapshotRecord
from gradientmail.run import Run
from gradientmail.syncer import timing
from gradientmail.syncer.settings import Settings

MISSES = 2
"""A learner that is silent for this many rounds is no longer awaited. The period still allows for
its link, or it could never catch up."""
CATCHING_UP = 1.5
LONGEST = 86_400.0
"""No node's report lengthens a period beyond this many seconds."""


class Timing(NamedTuple):
    """What a record says about when rounds are due, and whom the next one waits for."""

    step: int
    step_seconds: float | None
    awaited: tuple[str, ...]
    period: Period | None = None


def capacity_of(record: SnapshotRecord) -> Capacity:
    """What a snapshot reports. A downlink that was not timed counts as equal to the uplink."""
    return Capacity(
        uplink=record.uplink or math.inf,
        downlink=record.downlink or record.uplink or math.inf,
        poll=record.poll_seconds or 0.0,
        step=min(record.step_seconds or 0.0, LONGEST),
        copies=record.copy_seconds or 0.0,
        arithmetic=record.work_seconds or 0.0,
        samples=record.tokens / record.steps,
    )


def mean_step(records: Iterable[SnapshotRecord]) -> float | None:
    """The mean seconds per step of the snapshots that report a plausible time."""
    known = [x.step_seconds for x in records if x.step_seconds and x.step_seconds <= LONGEST]
    return fmean(known) if known else None


class Adapter:
    """Keeps the newest report of each live learner. It does no I/O."""

    def __init__(self, run: Run, settings: Settings, last: RoundRecord | None) -> None:
        """``last`` is the newest record before this closer's term."""
        self._run, self._closer, self._is_billed = run, settings.learner, settings.is_billed
        self._reports: dict[str, SnapshotRecord] = {}
        self._misses = Counter[str]()
        self._too_slow = set(last.period.too_slow if last and last.period else ())

    def expected(self, missing: Iterable[str]) -> set[str]:
        """The ``missing`` learners that count.

        With a fixed period a silent one still counts: older versions report no missed round there.
        """
        most = MISSES if self._run.schedule.adaptive else math.inf
        return {who for who in missing if who not in self._too_slow and self._misses[who] <= most}

    def timing(
        self,
        last: RoundRecord | None,
        own: Capacity,
        pace: timing.Pace,
        accepted: Mapping[str, SnapshotRecord],
        late: Iterable[SnapshotRecord],
        live: Collection[str],
    ) -> Timing:
        """The timing for the record after ``last``. ``late`` snapshots have missed their rounds."""
        run, old = self._run, last.period if last else None
        number, steps = (last.round + 1, last.step) if last else (0, 0)
        steps = max(steps - old.ahead, 0) if old else steps
        samples = last.samples_so_far if last else run.manifest.samples
        heard = {one.learner: one for one in late if one.learner in live} | dict(accepted)
        self._reports = reports = {k: x for k, x in self._reports.items() if k in live} | heard
        self._misses = Counter({who: self._misses[who] + 1 for who in live if who not in heard})
        active = {who for who in reports if self._misses[who] <= MISSES}
        trains, adapts = not is_merger(self._closer), run.schedule.adaptive
        choice = period.choose(
            run.traffic,
            {who: capacity_of(one) for who, one in reports.items()},
            period.limits(run.traffic, own, self._closer, trains=trains, merges=len(active)),
            shortest=self._shortest(),
            stretch=math.inf if adapts else timing.STRETCH,
            steps=steps,
            samples_left=(run.algorithm.total_samples or math.inf) - samples,
            is_billed=self._is_billed and adapts,
            out=self._too_slow,
        )
        self._too_slow, counted = reports.keys() - choice.counted, sorted(active & choice.counted)
        seconds = mean_step(
            [x for k, x in accepted.items() if k in choice.counted] or heard.values()
        )
        if not adapts:
            delta = run.traffic.largest * run.traffic.deltas
            slow = (who for who in counted if timing.is_link_slow(pace, reports[who], delta))
            awaited = tuple(slow) if run.rules.awaits_slow_links else ()
            return Timing(run.schedule.due_step(number), seconds, awaited)
        again = [one for one in (last.participants if last else ()) if one.learner in accepted]
        made = (accepted[one.learner].local_step - one.local_step for one in again)
        steps += max(median_low([*made] or [0]), 0)
        ahead = max(run.schedule.due_step(number) - steps, 0)
        awaited = tuple(who for who in counted if who not in accepted)
        new = self._period(choice, accepted, old if number > len(run.fragments) else None)
        return Timing(steps + ahead, seconds, awaited, replace(new, ahead=ahead))

    def _shortest(self) -> int | None:
        """The floor for ``period.choose``. An open period has one while a learner cannot keep up.

        If a learner's step outlasts a period, commits overwrite every fragment before it is
        published. The learner would add nothing, and could not even report its speed.
        """
        schedule = self._run.schedule
        is_silent = max(self._misses.values(), default=0) > schedule.fragments
        all_keep_up = not (is_silent or self._too_slow)
        return None if schedule.is_open and all_keep_up else schedule.sync_every

    def _period(self, choice: Choice, accepted: Collection[str], old: Period | None) -> Period:
        traffic, floor, learning = self._run.traffic, choice.floor, list(choice.learning)
        # A learner that has missed the round must download quicker than the commits come.
        behind = [one for one in learning if one.cause == "downlink" and one.node not in accepted]
        learning += [one._replace(seconds=CATCHING_UP * one.seconds) for one in behind]
        limits = [*choice.closing, *learning]
        longest = max(limits, key=lambda one: one.seconds)
        _, cause, node = longest if longest.seconds > period.STEADY * floor.seconds else floor
        if self._run.schedule.is_open:  # else the learners know the floor
            limits.append(floor)
        even = min(max(one.seconds for one in limits if one.cause not in period.BY_SIZE), LONGEST)
        sized = min(max(one.seconds for one in limits if one.cause in period.BY_SIZE), LONGEST)
        wait = 2 * max(even / traffic.fragments, sized * traffic.largest)
        if old is not None:
            # A part that does not limit the period can take over at once.
            free = max(old.even, old.sized, floor.seconds)
            even, sized = (
                period.approach(max(before, min(wanted, free)), wanted, traffic.fragments)
                for before, wanted in ((old.even, even), (old.sized, sized))
            )
        # The closer's own snapshots report its merging too.
        rest = (one for one in learning if (one.cause, one.node) != ("arithmetic", self._closer))
        halves = max(choice.closing).seconds >= 2 * max(floor, *rest).seconds
        halves &= not is_merger(self._closer)
        too_slow, bursts = tuple(sorted(self._too_slow)), self._bursts(choice, max(even, sized))
        return Period(even, sized, wait, cause, node, too_slow, halves, bursts)

    def _bursts(self, choice: Choice, seconds: float) -> int:
        """The steps of the slowest learner in a period, if they are fewer than its rounds; else 0.

        The closer decides this for all, since a round is as late as its last snapshot.
        """
        traffic = self._run.traffic
        step = max(capacity_of(self._reports[who]).step for who in choice.counted)
        if not self._run.schedule.is_open or seconds >= (traffic.fragments - 0.5) * step:
            return 0
        return max(round(seconds / step), traffic.fewest_bursts)
