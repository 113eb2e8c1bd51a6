"""The ledger: how much of the job a run holds, as a pure function of its newest records.

Each snapshot says which training its pseudo-gradient adds to a fragment: a number of samples, and
the positions of its examples in the order of their data set. The aggregator adds that to the
fragment's last ``Holding``, and stores the sum in the round's record. So the ledger changes in the
same atomic write as the weights. A position that is trained twice counts once.

A run is finished when *every* fragment holds the whole job. A job over whole epochs has a ``Goal``
for each data set, and is whole once all of those positions are trained. Any other job is whole at
its ``total_samples``, for one of the reasons in ``CountReason``.
"""

import math
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, reduce
from itertools import chain

from gradientmail.algorithm.run import ConfiguredRun
from gradientmail.core.exchange.records import Participant, RoundRecord
from gradientmail.features.job.fields import JobManifest, JobParticipant, JobRound
from gradientmail.features.job.holdings import CountReason, Goal, Holding, Positions
from gradientmail.utils.spans import Spans, common, size_of, union

ALMOST = math.nextafter(1.0, 0.0)
"""The highest progress of a run that is not finished."""
MOST_SAMPLES = 2**53
"""A count is capped at this number, so that it always fits into a record."""
MOST_SPANS = 256
"""Data without a goal keeps this many spans, and more with many nodes. Older gaps are closed."""
MOST_DATA = 16
"""A record keeps the positions of this many data sets that have no goal."""


class JobLedger:
    """What a run holds, given the newest record of each of its fragments."""

    def __init__(
        self, records: Iterable[RoundRecord], fragments: int, first: int, total: int | None
    ) -> None:
        """A run begins with ``first`` samples, and has ``total`` as its length, if any."""
        self.total = total
        self.first = first
        self.records: list[JobRound | None] = [None] * fragments
        self.latest: JobRound | None = None
        for record in sorted(map(JobRound.of, records), key=lambda record: record.round):
            if record.fragment < fragments:  # otherwise it is damaged
                self.records[record.fragment] = self.latest = record
        # A record from the published implementation, or an older one, counts for all fragments.
        plain = [one.samples_so_far for one in self.records if one and one.holds is None]
        unknown = Holding(max(plain, default=first))
        is_known = self.latest is not None and self.latest.holds is not None
        self.holdings = [(is_known and one and one.holds) or unknown for one in self.records]
        """What each fragment holds."""

    def after(self, record: RoundRecord) -> "JobLedger":
        """Return the ledger that includes ``record``."""
        records = [*filter(None, self.records), record]
        return JobLedger(records, len(self.records), self.first, self.total)

    # What the run holds

    @cached_property
    def samples(self) -> int:
        """The samples that every fragment holds."""
        return min(holding.samples for holding in self.holdings)

    @cached_property
    def by_count(self) -> bool:
        """Whether the job has given up its goals."""
        return any(holding.by_count for holding in self.holdings)

    @cached_property
    def count_reason(self) -> CountReason | None:
        """Why the job ends by its samples; None if it does not, or if no round has shown it yet."""
        if self.by_count:
            reason = _first_reason(self.holdings)
            return CountReason(reason) if reason in CountReason else CountReason.UNKNOWN
        lacks_goals = self.total is not None and self.latest is not None and not self.goals
        return CountReason.NO_EPOCHS if lacks_goals else None

    @cached_property
    def goals(self) -> Mapping[str, Goal]:
        """The goal of each data set, by its cursor. Empty if the job ends by its samples."""
        if self.by_count or self.total is None:
            return {}
        return {data.cursor: data.goal for data in self._data if data.goal}

    @cached_property
    def is_finished(self) -> bool:
        """Whether every fragment holds the whole job."""
        if self.goals:
            return not any(map(self.lacking, self.goals))
        return self.total is not None and self.samples >= self.total

    @property
    def progress(self) -> float | None:
        """The share of the job that every fragment holds; None if the run has no length."""
        if self.total is None:
            return None
        return 1.0 if self.is_finished else min(self.samples / self.total, ALMOST)

    @property
    def knows_positions(self) -> bool:
        """False while the aggregator is a published node, which keeps no ledger."""
        return self.latest is None or self.latest.holds is not None

    def everywhere(self, cursor: str) -> Spans:
        """Return the positions of a data set that every fragment holds."""
        return reduce(common, (holding.spans_of(cursor) for holding in self.holdings))

    def anywhere(self, cursor: str) -> Spans:
        """Return the positions of a data set that some fragment holds."""
        return union(chain(*(holding.spans_of(cursor) for holding in self.holdings)))

    def lacking(self, cursor: str) -> int:
        """Return how many positions of a data set's goal are missing from some fragment."""
        return self.goals[cursor].lacking(self.everywhere(cursor))

    def newest(self, cursor: str) -> Positions:
        """Return the last entry of a data set that has a goal."""
        return next(data for data in reversed(self._data) if data.cursor == cursor)

    @cached_property
    def _data(self) -> list[Positions]:
        """The data sets of all fragments, from the oldest record to the newest."""
        start = self.latest.fragment + 1 if self.latest else 0
        in_order = self.holdings[start:] + self.holdings[:start]
        return [data for holding in in_order for data in holding.data]

    # What it is about to hold

    @cached_property
    def scale(self) -> float:
        """What a node's sample counts as. Each node counts its own data set as the whole job."""
        if len(self.goals) < 2 or self.total is None:
            return 1.0
        shares = (self.lacking(name) / size_of([goal.span]) for name, goal in self.goals.items())
        return min(max(1 - self.samples / self.total, 0.0) / (sum(shares) or 1.0), 1.0)

    def expected(self, parts: Sequence[Participant]) -> list[float]:
        """Return each fragment's samples once it also has the steps that ``parts`` have shown.

        A node's newest contribution shows steps that the other fragments get in their next rounds.
        """
        merged = [part for part in parts if part.merged_share]
        return [
            holding.samples + self.scale * _pending(merged, record)
            for holding, record in zip(self.holdings, self.records, strict=True)
        ]

    def expected_of_others(self, learner: str, live: Container[str]) -> list[float]:
        """Like ``expected``, for the ``live`` contributors to the newest round but ``learner``."""
        parts = self.latest.participants if self.latest else ()
        return self.expected(
            [one for one in parts if one.learner != learner and one.learner in live]
        )

    def added(self, fragment: int, additions: Mapping[str, Holding]) -> Holding:
        """Return what a fragment holds after a round that merges these ``additions``, by node."""
        holding = self.holdings[fragment]
        samples = holding.samples
        data = {one.cursor: one for one in holding.data}
        for learner, addition in additions.items():
            new = 0
            for theirs in addition.data:
                ours = data.pop(theirs.cursor, Positions(theirs.cursor))
                spans = union(ours.spans + theirs.spans)
                new += size_of(spans) - size_of(ours.spans)
                goal = ours.goal or (None if self.is_finished else theirs.goal)
                data[ours.cursor] = Positions(ours.cursor, spans, goal, learner if goal else "")
            share = min(new / addition.read, 1.0) if addition.read else 1.0
            samples += round(addition.samples * share * self.scale)
        goals = {**{name: one.goal for name, one in data.items() if one.goal}, **self.goals}
        has_rivals = len({goal.name for goal in goals.values()}) < len(goals)
        known = [*self.holdings, *additions.values()]
        by_count = has_rivals or any(one.by_count for one in known)
        reason = _first_reason(known) or (CountReason.OTHER_DATA.value if has_rivals else "")
        entries = self._entries(data, {} if by_count else goals, MOST_SPANS + 8 * len(additions))
        return Holding(min(samples, MOST_SAMPLES), entries, by_count=by_count, reason=reason)

    def _entries(
        self, data: Mapping[str, Positions], goals: Mapping[str, Goal], most_spans: int
    ) -> tuple[Positions, ...]:
        """Return a record's entries: one for each goal, and the newest of the other data sets."""
        others = [one for one in data.values() if one.cursor not in goals][-MOST_DATA:]
        entries = [Positions(one.cursor, _fewer(one.spans, most_spans)) for one in others]
        for cursor, goal in goals.items():
            entry = data.get(cursor, Positions(cursor))
            last = self.newest(cursor) if cursor in self.goals else entry
            has_added = entry not in self._data
            paced_from = last.paced_from
            if goals.keys() != self.goals.keys():
                paced_from = goal.lacking(self.anywhere(cursor))
            learner = entry.learner if has_added and entry.learner else last.learner
            entries.append(replace(entry, goal=goal, learner=learner, paced_from=paced_from))
        return tuple(entries)


def ledger_of(run: ConfiguredRun, records: Iterable[RoundRecord]) -> JobLedger:
    """Return what a run holds, given the newest of its ``records`` for each fragment."""
    first = JobManifest.of(run.manifest).samples
    return JobLedger(records, len(run.fragments), first, run.algorithm.total_samples)


def _first_reason(holdings: Iterable[Holding]) -> str:
    return next((holding.reason for holding in holdings if holding.reason), "")


def _pending(parts: Sequence[Participant], record: RoundRecord | None) -> int:
    """The samples that the nodes of ``parts`` have trained on since a fragment's ``record``."""
    earlier = (
        {part.learner: JobParticipant.of(part) for part in record.participants} if record else {}
    )
    return sum(JobParticipant.of(part).samples_since(earlier.get(part.learner)) for part in parts)


def _fewer(spans: Spans, most: int) -> Spans:
    """Close the oldest gaps, which a stream leaves behind, until ``most`` spans remain."""
    excess = len(spans) - most
    return spans if excess <= 0 else ((spans[0][0], spans[excess][1]), *spans[excess + 1 :])
