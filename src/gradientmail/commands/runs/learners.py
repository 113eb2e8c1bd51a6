"""Each learner of a run, as its lease and the newest rounds show it."""

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Literal

from gradientmail.exchange import layout
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.records import BEAT_SECONDS, Beat, Participant, RoundRecord
from gradientmail.mailbox.base import Unreadable
from gradientmail.mailbox.retrying import optional_reads
from gradientmail.run import is_outlier
from gradientmail.verification.reading import each

SILENT_BEATS = 3
"""A learner is silent after this many intervals between beats without a beat or a contribution."""
FEW_ROUNDS = 4
"""A new learner may miss this many rounds before it counts as late."""

type State = Literal["live", "starting", "late", "silent", "left", "unknown", "merges", "out"]
type Contributions = Sequence[tuple[RoundRecord, Participant]]


@dataclass(frozen=True, slots=True)
class LearnerStatus:
    """A learner. The fields are the keys of ``status --json``."""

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
    """In how many of the newest rounds the guard has scaled its delta down or left it out."""
    left_out: int
    """In how many of those it has left it out."""


async def read_beats(exchange: Exchange, keys: Sequence[str]) -> dict[str, Beat]:
    """The newest beat of each learner that has one among ``keys``; empty if it is unreadable."""
    newest = dict(sorted(layout.beats_among(keys)))

    async def read(learner: str) -> Beat:
        with suppress(Unreadable), optional_reads():
            return await exchange.beat(layout.beat_key(learner, newest[learner])) or Beat()
        return Beat()

    return {learner: beat async for learner, beat in each(newest, read)}


def learners_of(
    records: Sequence[RoundRecord],
    beats: Mapping[str, Beat],
    now: float,
    fragments: int,
    out: frozenset[str] = frozenset(),
) -> tuple[LearnerStatus, ...]:
    """The learners that hold a lease, appear in ``records`` or are taken ``out``, sorted by id."""
    merged: dict[str, list[tuple[RoundRecord, Participant]]] = {}
    rejected: dict[str, list[str]] = {}
    for record in records:
        for part in record.participants:
            merged.setdefault(part.learner, []).append((record, part))
        for learner, reason in record.rejected:
            rejected.setdefault(learner, []).append(reason)
    found = (
        _learner(
            who,
            merged.get(who, []),
            rejected.get(who, []),
            beats.get(who),
            records,
            now,
            fragments=fragments,
        )
        for who in sorted({*beats, *merged, *rejected, *out})
    )
    return tuple(replace(one, state="out") if one.learner in out else one for one in found)


def _learner(
    who: str,
    merged: Contributions,
    rejected: Sequence[str],
    beat: Beat | None,
    records: Sequence[RoundRecord],
    now: float,
    *,
    fragments: int,
) -> LearnerStatus:
    rounds = [record.round for record, _ in merged]
    lease, is_merger = beat or Beat(), layout.is_merger(who)
    joined = lease.since or 0.0
    # Once it is in a few rounds, or has left, the rounds of its startup no longer count as missed.
    first = rounds[0] if rounds and (beat is None or len(rounds) >= FEW_ROUNDS) else 0
    possible = [
        one
        for one in records
        if one.round in rounds or (one.round >= first and (one.closed_at or now) > joined)
    ]
    signs = (lease.at, *(record.closed_at for record, _ in merged))
    seen = max(filter(None, signs), default=None)
    speed = _steps_per_second(merged, joined)
    batch = sum(p.tokens for _, p in merged) / max(sum(p.steps for _, p in merged), 1)
    return LearnerStatus(
        learner=who,
        state=_merger_state(seen, now) if is_merger else _state(beat, rounds, possible, seen, now),
        share=len(rounds) / max(len(possible), 1),
        steps_per_second=speed,
        tokens_per_second=None if speed is None else speed * batch,
        metrics={name: value for _, part in merged for name, value in part.metrics},
        seen_seconds=None if seen is None else max(now - seen, 0.0),
        rejected=tuple(dict.fromkeys(rejected)),
        merged_share=merged_share(merged, fragments)
        if merged or len(possible) <= FEW_ROUNDS
        else 0.0,
        scaled=sum(part.scale < 1 and is_outlier(record, part) for record, part in merged),
        left_out=sum(part.scale == 0 for _, part in merged),
    )


def merged_share(merged: Contributions, fragments: int) -> float | None:
    """Steps merged ÷ steps made, over all fragments; None if ``merged`` spans under a period."""
    if not merged or merged[-1][0].round - merged[0][0].round < fragments:
        return None
    made, before = 0, merged[0][1].local_step
    first, last = dict[int, int](), dict[int, int]()
    for record, part in merged:
        made += part.local_step - before if part.local_step >= before else part.steps  # a restart
        before, last[record.fragment] = part.local_step, made
        first.setdefault(record.fragment, made - part.steps)
    # A fragment is merged a period after its steps at the latest, unless rounds were missed.
    period = made * fragments / (merged[-1][0].round - merged[0][0].round)
    spans = (max(last.get(p, 0) - first.get(p, 0), made - period) for p in range(fragments))
    return min(sum(part.merged_steps for _, part in merged) / max(sum(spans), 1), 1.0)


def _steps_per_second(merged: Contributions, joined: float) -> float | None:
    """Steps ÷ seconds between the contributions of one process: with pauses, without a flush."""
    timed = [(record.closed_at, part.local_step) for record, part in merged if record.closed_at]
    spans = [
        (end - start, after - before)
        for (start, before), (end, after) in pairwise(timed)
        if before <= after and before != timed[-1][1] and not start < joined < end
    ]
    seconds = sum(seconds for seconds, _ in spans)
    return sum(steps for _, steps in spans) / seconds if seconds > 0 else None


def _merger_state(seen: float | None, now: float) -> State:
    return "silent" if now - (seen or now) > BEAT_SECONDS else "merges"


def _state(
    beat: Beat | None,
    rounds: Sequence[int],
    possible: Sequence[RoundRecord],
    seen: float | None,
    now: float,
) -> State:
    """The state of a learner that is in ``rounds`` of ``possible``, and was last ``seen`` then."""
    if beat is None:
        return "left"
    if seen is None:
        return "unknown"
    beats_missed = (now - seen) / max(beat.every or 0.0, BEAT_SECONDS)
    rounds_missed = sum((record.closed_at or 0) > seen for record in possible)
    longest_absence = max((b - a for a, b in pairwise(rounds)), default=math.inf)
    if beats_missed > SILENT_BEATS or rounds_missed > FEW_ROUNDS * longest_absence:
        return "silent"
    if len(possible) <= FEW_ROUNDS:
        return "live" if rounds else "starting"
    if 2 * len(rounds) >= len(possible):
        return "live"
    return "silent" if now - seen > 1.25 * (beat.every or BEAT_SECONDS) else "late"
