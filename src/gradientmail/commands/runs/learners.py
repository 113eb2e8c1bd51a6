"""The status of each node (``learner``) of a run, as its lease and the newest rounds show it."""

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from types import MappingProxyType
from typing import Literal

from gradientmail.exchange import layout, node_ids
from gradientmail.exchange.departures import Departure
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.records import BEAT_SECONDS, Beat, Participant, RoundRecord
from gradientmail.mailbox.base import Unreadable
from gradientmail.mailbox.retrying import optional_reads
from gradientmail.node.run import is_outlier
from gradientmail.verification.reading import read_concurrently

SILENT_BEATS = 3
"""A node is silent after this many heartbeat intervals without a heartbeat or a contribution."""
FEW_ROUNDS = 4
"""A new node may miss this many rounds before it counts as late."""

type State = Literal["live", "starting", "late", "silent", "left", "unknown", "merges", "out"]
type Contributions = Sequence[tuple[RoundRecord, Participant]]


@dataclass(frozen=True, slots=True)
class LearnerStatus:
    """What ``status`` shows of one node. The fields are the keys of ``status --json``."""

    learner: str
    state: State
    share: float
    """The share of the newest rounds that it contributed to, not counting any before it joined."""
    steps_per_second: float | None
    tokens_per_second: float | None
    metrics: Mapping[str, float | None]
    """The newest value of each metric; None if that is not finite."""
    seen_seconds: float | None
    """Seconds since its last sign of life. Clock skew between machines affects this."""
    rejected: tuple[str, ...]
    """Why its snapshots were rejected in the newest rounds."""
    merged_share: float | None
    """The share of its steps that have reached the newest commits; None while that is unknown."""
    scaled: int
    """In how many of the newest rounds its pseudo-gradient was clipped or dropped as an outlier."""
    left_out: int
    """In how many of the newest rounds outlier clipping has left its pseudo-gradient out."""
    departure: Departure | None = None
    """Why it has left, if it has recorded that."""

    @property
    def is_training(self) -> bool:
        """Whether the node is alive and past its start."""
        return self.state in ("live", "late")


async def read_beats(exchange: Exchange, keys: Sequence[str]) -> dict[str, Beat]:
    """The newest heartbeat of each node that has one among ``keys``; empty if it is unreadable."""
    newest = dict(sorted(layout.beats_among(keys)))

    async def read(learner: str) -> Beat:
        with suppress(Unreadable), optional_reads():
            return await exchange.beat(layout.beat_key(learner, newest[learner])) or Beat()
        return Beat()

    return {learner: beat async for learner, beat in read_concurrently(newest, read)}


def seconds_until_silent(beat: Beat, now: float) -> float:
    """How much longer a heartbeat shows that its node may be alive; at most 0 if it has no time."""
    return (beat.at or 0.0) + _silence_timeout(beat) - now


def _silence_timeout(beat: Beat) -> float:
    return SILENT_BEATS * max(beat.every or 0.0, BEAT_SECONDS)


def learners_of(
    records: Sequence[RoundRecord],
    beats: Mapping[str, Beat],
    now: float,
    fragments: int,
    *,
    out: frozenset[str] = frozenset(),
    absences: Mapping[str, Departure] = MappingProxyType({}),
) -> tuple[LearnerStatus, ...]:
    """The nodes that hold a lease, appear in ``records``, are ``out`` or were lost, by id."""
    merged: dict[str, list[tuple[RoundRecord, Participant]]] = {}
    rejected: dict[str, list[str]] = {}
    for record in records:
        for part in record.participants:
            merged.setdefault(part.learner, []).append((record, part))
        for learner, reason in record.rejected:
            rejected.setdefault(learner, []).append(reason)
    unplanned = (name for name, departure in absences.items() if departure.is_unplanned)
    learners = []
    for name in sorted({*beats, *merged, *rejected, *out, *unplanned}):
        departure = absences.get(name)
        status = _learner(
            name,
            merged=merged.get(name, []),
            rejected=rejected.get(name, []),
            beat=None if departure else beats.get(name),  # it may have left its lease behind
            records=records,
            now=now,
            fragments=fragments,
        )
        if departure is not None:
            seen_seconds = max(now - departure.at, 0.0) if departure.at else status.seen_seconds
            status = replace(status, departure=departure, seen_seconds=seen_seconds)
        learners.append(replace(status, state="out") if name in out else status)
    return tuple(learners)


def _learner(
    name: str,
    *,
    merged: Contributions,
    rejected: Sequence[str],
    beat: Beat | None,
    records: Sequence[RoundRecord],
    now: float,
    fragments: int,
) -> LearnerStatus:
    rounds = [record.round for record, _ in merged]
    lease = beat or Beat()
    joined = lease.since or 0.0
    # Once it is in a few rounds, or has left, the rounds of its startup no longer count as missed.
    first = rounds[0] if rounds and (beat is None or len(rounds) >= FEW_ROUNDS) else 0
    possible = [
        record
        for record in records
        if record.round in rounds or (record.round >= first and (record.closed_at or now) > joined)
    ]
    signs_of_life = (lease.at, *(record.closed_at for record, _ in merged))
    seen = max(filter(None, signs_of_life), default=None)
    if node_ids.is_merger(name):
        state = _merger_state(seen, now)
    else:
        state = _state(beat, rounds, possible, seen, now)
    speed = _steps_per_second(merged, joined)
    parts = [part for _, part in merged]
    batch = sum(part.tokens for part in parts) / max(sum(part.steps for part in parts), 1)
    has_missed_all = not merged and len(possible) > FEW_ROUNDS
    scaled = [part for record, part in merged if part.scale < 1 and is_outlier(record, part)]
    return LearnerStatus(
        learner=name,
        state=state,
        share=len(rounds) / max(len(possible), 1),
        steps_per_second=speed,
        tokens_per_second=None if speed is None else speed * batch,
        metrics={metric: value for part in parts for metric, value in part.metrics},
        seen_seconds=None if seen is None else max(now - seen, 0.0),
        rejected=tuple(dict.fromkeys(rejected)),
        merged_share=0.0 if has_missed_all else merged_share(merged, fragments),
        scaled=len(scaled),
        left_out=[part.scale for part in parts].count(0),
    )


def merged_share(merged: Contributions, fragments: int) -> float | None:
    """Steps merged ÷ steps made, over all fragments; None for less than a sync interval."""
    if not merged:
        return None
    first_record, first_part = merged[0]
    last_record, _ = merged[-1]
    rounds = last_record.round - first_record.round
    if rounds < fragments:
        return None

    steps_made = 0
    previous_step = first_part.local_step
    starts: dict[int, int] = {}  # by fragment, the steps before its first pseudo-gradient began
    ends: dict[int, int] = {}
    for record, part in merged:
        has_restarted = part.local_step < previous_step
        steps_made += part.steps if has_restarted else part.local_step - previous_step
        previous_step = part.local_step
        starts.setdefault(record.fragment, steps_made - part.steps)
        ends[record.fragment] = steps_made

    # A fragment is merged a sync interval after its steps at the latest, unless rounds were missed.
    period = steps_made * fragments / rounds
    steps_due = sum(
        max(ends.get(fragment, 0) - starts.get(fragment, 0), steps_made - period)
        for fragment in range(fragments)
    )
    steps_merged = sum(part.merged_steps for _, part in merged)
    return min(steps_merged / max(steps_due, 1), 1.0)


def _steps_per_second(merged: Contributions, joined: float) -> float | None:
    """Steps ÷ seconds between the contributions of one process: with pauses, without a flush."""
    timed = [(record.closed_at, part.local_step) for record, part in merged if record.closed_at]
    steps = 0
    seconds = 0.0
    for (start, step_before), (end, step_after) in pairwise(timed):
        has_restarted = step_after < step_before or start < joined < end
        is_flushing = step_before == timed[-1][1]
        if not has_restarted and not is_flushing:
            steps += step_after - step_before
            seconds += end - start
    return steps / seconds if seconds > 0 else None


def _merger_state(seen: float | None, now: float) -> State:
    return "silent" if now - (seen or now) > BEAT_SECONDS else "merges"


def _state(
    beat: Beat | None,
    rounds: Sequence[int],
    possible: Sequence[RoundRecord],
    seen: float | None,
    now: float,
) -> State:
    """The state of a node that is in ``rounds`` of ``possible``, and was last ``seen`` then."""
    if beat is None:
        return "left"
    if seen is None:
        return "unknown"
    rounds_missed = len([record for record in possible if (record.closed_at or 0) > seen])
    longest_absence = max((end - start for start, end in pairwise(rounds)), default=math.inf)
    if now - seen > _silence_timeout(beat) or rounds_missed > FEW_ROUNDS * longest_absence:
        return "silent"
    if len(possible) <= FEW_ROUNDS:
        return "live" if rounds else "starting"
    if 2 * len(rounds) >= len(possible):
        return "live"
    beat_is_overdue = now - seen > 1.25 * (beat.every or BEAT_SECONDS)
    return "silent" if beat_is_overdue else "late"
