"""Reads a run's state from its newest records: its learners, their speed and their loss."""

import asyncio
import math
import statistics
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise

from gradientmail.errors import ProtocolError
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.records import BEAT_SECONDS, Participant, RoundRecord
from gradientmail.mailbox.base import Unreadable
from gradientmail.mailbox.retrying import optional_reads
from gradientmail.node.joining import find_manifest
from gradientmail.operations.full_rounds import full_rounds
from gradientmail.operations.loss_trend import loss_trend
from gradientmail.run import Run, read_run
from gradientmail.verification.reading import sound_round
from gradientmail.watching.pace import LOSS, mean_loss
from gradientmail.watching.progress import Progress

RECENT = 24
"""The number of newest rounds that are read."""
LONGEST_GAP = 100
"""An invalid record after more than this many missing ones is a stray object, not the run's end."""
MOST_BEATS = 64
"""At most this many beats are read, those of the newest round's learners last. If that round is
old, as many are read for its learners as for the others."""
YOUNG = 500
"""The cosines of a run's first rounds are checked only until the run reaches this round."""
OLDER = 16
"""Up to this many older rounds are sampled for the loss curve."""
SILENT_BEATS = 3
"""A learner is silent after this many intervals between beats without a beat or a contribution."""
FEW_ROUNDS = 4
"""A new learner may miss this many rounds before it counts as late."""
OVERRUN = 8
"""Learners that read a stop request late may publish this many rounds after the stop."""


@dataclass(frozen=True, slots=True)
class LearnerStatus:
    """A learner as the newest rounds and its lease show it."""

    learner: str
    state: str
    """``live``, ``starting``, ``late``, ``silent``, ``left``, or ``unknown`` (no timestamps)."""
    share: float
    """The share of the newest rounds that it contributed to, not counting any before it joined."""
    steps_per_second: float | None
    tokens_per_second: float | None
    metrics: Mapping[str, float | None]
    """The newest value of each metric."""
    seen_seconds: float | None
    """Seconds since its last sign of life. Clock skew between machines affects this."""
    rejected: tuple[str, ...]
    """Why its snapshots were rejected in the newest rounds."""


@dataclass(frozen=True, slots=True)
class Status:
    """The current state of a run.

    Times come from wall clocks. They are None if an older version wrote the records without them.
    """

    parameters: int
    fragments: int
    options: Mapping[str, object]
    created_by: str
    created_at: float | None
    round: int
    """The newest committed round, or −1 if there is none."""
    committed_at: float | None
    rounds_per_hour: float | None
    tokens_per_second: float | None
    samples: int | None
    """The total number of samples that the learners have trained on."""
    loss: float | None
    cosine: float | None
    learners: tuple[LearnerStatus, ...]
    losses: tuple[tuple[int, float], ...]
    """Pairs of round and mean loss, in order: a sample of older rounds, then the newest ones."""
    metrics: Mapping[str, float]
    """The mean of each metric but the loss, over the newest rounds."""
    first_cosine: float | None
    """The median cosine of the first rounds; None unless all their learners are still live."""
    grace_share: float
    """The share of their time that the newest rounds spent waiting for slower learners."""
    stop: tuple[str, int] | None
    """The stop request's kind (``round`` or ``samples``) and number, unless it is outdated."""
    damaged: tuple[int, ...]
    """The recent rounds whose records are missing or unreadable."""
    joined_at: float = 0.0
    """When the first of the present learners joined; 0 if unknown."""
    loss_trend: tuple[tuple[int, float], ...] = ()
    """Like ``losses``, but without the shifts from learners that join, pause, flush or leave."""

    @property
    def stop_reached(self) -> bool:
        """Whether the run has reached the requested stopping point."""
        reached = {"round": self.round, "samples": self.samples or 0}
        return self.stop is not None and reached[self.stop[0]] >= self.stop[1]


async def read_status(exchange: Exchange, now: float) -> Status | None:
    """Read the run's state with about forty requests; None if the mailbox holds no run.

    ``now`` is the time in seconds since 1970. Raises ``ProtocolError`` for a damaged run.
    """
    manifest = await find_manifest(exchange)
    if manifest is None:
        return None
    run, exchange.run_id = read_run(manifest), manifest.run_id
    newest = await newest_round(exchange, len(run.fragments))
    recent = range(newest + 1)[-RECENT:]
    records = await _read(exchange, recent)
    leases = await exchange.keys(layout.LEASES)
    beats = await _beats(exchange, leases, records, now)
    learners = _learners(records, beats, now)
    older = await _older(exchange, recent.start, _flushed(run, records))
    present = (one.learner for one in learners if one.state not in ("left", "silent"))
    joined_at = min((beats[who].since for who in present), default=0.0)
    span = _span(records, joined_at)
    rated = [one for one in records if any(part.metrics for part in one.participants)]
    training = [one for one in learners if one.state in ("live", "late")]
    rates = [one.tokens_per_second for one in training if one.tokens_per_second is not None]
    directed = [one for one in records if one.fragment not in run.always_parallel]
    cosines = [one.cosine for one in directed if one.cosine is not None]
    is_young = 3 <= newest < YOUNG and bool(directed) and not run.averaged
    losses = [(one.round, mean_loss([one])) for one in (*older, *records)]
    return Status(
        parameters=sum(spec.count for spec in run.schema),
        fragments=len(run.fragments),
        options=manifest.algorithm,
        created_by=manifest.created_by,
        created_at=manifest.created_at,
        round=newest,
        committed_at=records[-1].closed_at if records else None,
        rounds_per_hour=3600 / _usual_seconds(run, records, span) if span else None,
        tokens_per_second=sum(rates) if rates else None,
        samples=records[-1].samples if records else None,
        loss=mean_loss(rated[-len(run.fragments) :]),
        cosine=statistics.fmean(cosines) if cosines else None,
        learners=learners,
        losses=tuple((number, loss) for number, loss in losses if loss is not None),
        metrics=mean_metrics(rated[-len(run.fragments) :]),
        first_cosine=await _first_cosine(exchange, learners) if is_young else None,
        grace_share=sum(one.grace_seconds for one in records[1:]) / span if span else 0.0,
        stop=await _stop(exchange, leases, newest - _rounds_after_stop(run, len(learners))),
        damaged=await _damaged(exchange, recent, records),
        joined_at=joined_at,
        loss_trend=loss_trend(full_rounds((*older, *records), run.schedule)),
    )


def _usual_seconds(run: Run, records: Sequence[RoundRecord], span: float) -> float:
    """The mean time between ``records``, but after a flush at least that of a round's steps."""
    mean, newest = span / (len(records) - 1), records[-1]
    if not _flushed(run, records):
        return mean
    return max(mean, run.schedule.gap(newest.round + 1) * (newest.estimates.step or 0.0))


def _flushed(run: Run, records: Sequence[RoundRecord]) -> int:
    """How many of ``records`` are quick rounds of a flush."""
    if not run.algorithm.flush_on_close:
        return 0
    return len(records) - len(full_rounds(records, run.schedule))


async def _older(exchange: Exchange, before: int, extra: int) -> list[RoundRecord]:
    """A sample of the rounds below ``before``, and the ``extra`` newest of them."""
    start = max(before - extra, 0)
    sample = range(0, start, max(-(-start // OLDER), 1))
    return await _read(exchange, [*sample, *range(start, before)])


def _rounds_after_stop(run: Run, learners: int) -> int:
    """The most rounds that follow a stop point if the learners leave there."""
    flushed = len(run.fragments) * learners if run.algorithm.flush_on_close else 0
    return OVERRUN + run.algorithm.in_flight + flushed


async def _stop(exchange: Exchange, leases: Sequence[str], past: int) -> tuple[str, int] | None:
    """The stop request; None if the run reached it by round ``past``, and so has gone on since."""
    stop = next(filter(None, map(layout.parse_stop_key, leases)), None)
    if stop is None or past < 0:
        return stop
    if stop[0] == "round":
        return stop if stop[1] > past else None
    record = await sound_round(exchange, past)
    return stop if record is None or stop[1] > (record.samples or 0) else None


async def _damaged(
    exchange: Exchange, recent: range, records: Sequence[RoundRecord]
) -> tuple[int, ...]:
    if not recent and await exchange.damage_of(0):
        return (0,)
    return tuple(sorted(set(recent) - {one.round for one in records}))


async def newest_round(exchange: Exchange, fragments: int) -> int:
    """The newest round with a record, even a damaged one; −1 for none.

    The closer claims the next round with each commit, so the newest claim usually gives the answer.
    Otherwise the records are searched. That search also finds records after a gap of deleted ones.
    """

    async def is_taken(number: int) -> bool:
        try:
            return await exchange.round(number) is not None
        except ProtocolError:
            return True

    claimed = (layout.parse_claim_key(key) for key in await exchange.keys(layout.CLAIMS))
    number = max((one[0] or 0 for one in claimed if one is not None), default=0)
    progress = Progress(exchange, fragments)
    if number and await is_taken(number - 1):
        if not await is_taken(number):
            return number - 1
        progress.next_round = number
    await progress.find_end()
    newest = progress.next_round - 1  # the newest valid record; damaged ones may follow it
    for number in await exchange.rounds_from(newest + 1):
        if number - newest - 1 > LONGEST_GAP:
            break
        newest = number
    return newest


async def _read(exchange: Exchange, numbers: Sequence[int]) -> list[RoundRecord]:
    """The readable records of these rounds, in order."""
    found = await asyncio.gather(*(sound_round(exchange, number) for number in numbers))
    return [record for record in found if record is not None]


async def _first_cosine(exchange: Exchange, learners: Sequence[LearnerStatus]) -> float | None:
    """The median cosine of the first rounds; None unless all their learners are still live.

    In these rounds, learners that read the same data are still mostly at the same batches.
    """
    first = await _read(exchange, range(3))
    live = {one.learner for one in learners if one.state == "live"}
    if any(part.learner not in live for one in first for part in one.participants):
        return None
    return statistics.median_low(one.cosine or 0.0 for one in first) if first else None


def mean_metrics(records: Sequence[RoundRecord]) -> dict[str, float]:
    """The mean of each metric but the loss, over all contributions that have it."""
    values: dict[str, list[float]] = {}
    for part in (part for record in records for part in record.participants):
        for name, value in part.metrics:
            if name != LOSS and value is not None:
                values.setdefault(name, []).append(value)
    return {name: sum(x / len(found) for x in found) for name, found in sorted(values.items())}


@dataclass(frozen=True, slots=True)
class _Lease:
    beats: int
    at: float | None = None
    """The time of the newest beat, if it was read and has one."""
    every: float = BEAT_SECONDS
    since: float = 0.0
    """When the learner's process joined; 0 if unknown."""


async def _beats(
    exchange: Exchange, keys: Sequence[str], records: Sequence[RoundRecord], now: float
) -> dict[str, _Lease]:
    """The lease of each learner that has one among ``keys``."""
    leases = {learner: _Lease(number) for learner, number in sorted(layout.beats_among(keys))}

    async def read(learner: str) -> None:
        number = leases[learner].beats
        with suppress(Unreadable), optional_reads():
            if (beat := await exchange.beat(layout.beat_key(learner, number))) is not None:
                every = max(beat.every or 0.0, BEAT_SECONDS)
                leases[learner] = _Lease(number, beat.at, every, beat.since or 0.0)

    active = {part.learner for record in records[-1:] for part in record.participants}
    is_old = any(now - (one.closed_at or now) > SILENT_BEATS * BEAT_SECONDS for one in records[-1:])
    others, recent = sorted(leases.keys() - active), sorted(leases.keys() & active)
    wanted = others[:MOST_BEATS] + recent[:MOST_BEATS] if is_old else (others + recent)[:MOST_BEATS]
    await asyncio.gather(*map(read, wanted))
    if is_old:  # an old round is no sign of life, and an unread beat no sign of death
        unread = leases.keys() - wanted
        leases |= {who: _Lease(leases[who].beats, every=math.inf) for who in unread}
    return leases


def _learners(
    records: Sequence[RoundRecord], beats: Mapping[str, _Lease], now: float
) -> tuple[LearnerStatus, ...]:
    parts: dict[str, list[tuple[RoundRecord, Participant]]] = {who: [] for who in beats}
    rejected: dict[str, list[str]] = {}
    for record in records:
        for part in record.participants:
            parts.setdefault(part.learner, []).append((record, part))
        for learner, reason in record.rejected:
            parts.setdefault(learner, [])
            rejected.setdefault(learner, []).append(reason)
    return tuple(
        _learner(who, found, records, beats.get(who), rejected.get(who, []), now)
        for who, found in sorted(parts.items())
    )


def _learner(
    who: str,
    found: Sequence[tuple[RoundRecord, Participant]],
    records: Sequence[RoundRecord],
    lease: _Lease | None,
    rejected: Sequence[str],
    now: float,
) -> LearnerStatus:
    seen = _last_sign([record for record, _ in found], records, lease)
    # Rounds from before a learner joined do not count as missed.
    came = found[0][0].round if found else float("inf")
    joined = lease.at - (lease.beats - 1) * lease.every if lease and lease.at else 0.0
    if lease is None or len(found) >= FEW_ROUNDS:
        joined = now
    possible = [one for one in records if one.round >= came or (one.closed_at or now) > joined]
    since, rounds = lease.since if lease else 0.0, [record.round for record, _ in found]
    possible = [one for one in possible if one.round in rounds or (one.closed_at or now) > since]
    steps = _steps_per_second(found, since)
    per_step = sum(p.tokens for _, p in found) / max(sum(p.steps for _, p in found), 1)
    return LearnerStatus(
        learner=who,
        state="left" if lease is None else _state(rounds, possible, seen, now, lease.every),
        share=len(found) / max(len(possible), 1),
        steps_per_second=steps,
        tokens_per_second=None if steps is None else steps * per_step,
        metrics={name: value for _, part in found for name, value in part.metrics},
        seen_seconds=None if seen is None else max(now - seen, 0.0),
        rejected=tuple(dict.fromkeys(rejected)),
    )


def _last_sign(
    own: Sequence[RoundRecord], records: Sequence[RoundRecord], lease: _Lease | None
) -> float | None:
    """The time of a learner's newest beat, or of the newest commit in ``own`` if that is later.

    After a long pause, the first commits may hold snapshots that it left behind when it died. So
    these count only if its beats have gone on too.
    """
    times = [record.closed_at for record in own if record.closed_at]
    if lease is None or not lease.at:
        return max(times, default=None)
    silence = SILENT_BEATS * lease.every
    closed = [record.closed_at for record in records if record.closed_at]
    resumed = max((b for a, b in pairwise(closed) if b - a > silence), default=math.inf)
    late = [time for time in times if time >= max(resumed, lease.at + silence)]
    return max([lease.at, *(time for time in times if time not in late[:FEW_ROUNDS])])


def _steps_per_second(
    found: Sequence[tuple[RoundRecord, Participant]], since: float = 0.0
) -> float | None:
    """A learner's step rate between its contributions. It includes pauses, but no restart."""
    timed = [(record.closed_at, part.local_step) for record, part in found if record.closed_at]
    # The rounds of a flush share one step, and the first has waited for the other learners.
    flushed = {s1 for (_, s0), (_, s1) in pairwise(timed[-2:]) if s0 == s1}
    timed = [(time, step) for time, step in timed if step not in flushed]
    times = _without_absence([time for time, _ in timed], since)
    timed = list(zip(times, (step for _, step in timed), strict=True))
    spans = [(t1 - t0, s1 - s0) for (t0, s0), (t1, s1) in pairwise(timed) if s1 > s0 and t1 > t0]
    # After a takeover, the first rounds close in a burst. So the rate is measured from several
    # starting points to the end.
    tails = [spans[start:] for start in range((len(spans) + 1) // 2)]
    rates = [sum(steps for _, steps in one) / sum(time for time, _ in one) for one in tails]
    return statistics.median(rates) if rates else None


def _state(
    rounds: Sequence[int],
    possible: Sequence[RoundRecord],
    seen: float | None,
    now: float,
    every: float,
) -> str:
    """The state of a learner that has a lease.

    It contributed to ``rounds``, and could have contributed to ``possible``. ``seen`` is the time
    of its last sign of life, and ``every`` the interval between its beats.
    """
    if seen is None or every == math.inf:
        return "unknown"
    missed = sum((record.closed_at or 0) > seen for record in possible)
    usual = max((b - a for a, b in pairwise(rounds)), default=RECENT)
    if now - seen > SILENT_BEATS * every or missed > FEW_ROUNDS * usual:
        return "silent"
    if len(possible) <= FEW_ROUNDS:
        return "live" if rounds else "starting"
    if not rounds and now - seen > 1.25 * every:
        return "silent"
    return "live" if 2 * len(rounds) >= len(possible) else "late"


def _without_absence(times: Sequence[float], joined: float) -> list[float]:
    """Close the gap between the last of ``times`` before ``joined``, and ``joined``.

    So rates leave out the time between two jobs, but not the pauses of a running loop.
    """
    absent = joined - max((time for time in times if time <= joined), default=joined)
    return [time - absent if time > joined else time for time in times]


def _span(records: Sequence[RoundRecord], joined: float) -> float | None:
    closed = [record.closed_at for record in records if record.closed_at is not None]
    times = _without_absence(closed, joined)
    return times[-1] - times[0] if len(times) == len(records) > 1 and times[-1] > times[0] else None
