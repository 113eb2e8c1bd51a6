"""Finds the problems of a run, and says what to do about each."""

import math
import statistics
from collections.abc import Iterator
from itertools import pairwise

from gradientmail.events.base import shown_names
from gradientmail.operations.status import LearnerStatus, Status

RISING, SURE = 0.05, 5.0
"""The loss has risen if it exceeds its best value by this share and this many standard errors."""
PARALLEL = 0.99
"""Above this mean cosine, deltas count as parallel."""
NEARLY_PARALLEL = 0.92
"""Above this mean cosine, learners may read the same data a few steps apart, or have just begun."""
FEW = 8
"""The losses of this many newest rounds are compared with the best earlier ones."""
SLOWER = 4
"""A learner is a straggler if the fastest learner steps more than this many times as fast."""
LATE_ROUNDS = 5
"""A run has stalled if no commit has come for this many times the usual interval."""
ALL_LEFT = (
    "Nobody trains now: all learners have left, as they do at a run's end. If the run is finished, "
    "gradientmail export writes its model. If not, start its script again with the same address"
)
"""The message for a run without learners. The mailbox does not show whether their loops raised."""
RESTARTED = "That is normal after a restart, unless they keep restarting"
"""The end of the message for a run whose learners have had no time for a round yet."""
PAUSED = "That is normal during and after a long evaluation, save or startup"
AGREED = (
    "That is normal early in training, with large batches, or on a simple task. If it lasts, check "
    "that they do not read the same data in the same order"
)
"""The end of the message for a cosine that learners also reach on their own data."""


def problems(status: Status, now: float) -> list[str]:
    """A message for each problem of the run. The list is empty for a healthy run."""
    return [
        *_damage(status),
        *_of_learners(status),
        *_stragglers(status),
        *_standstill(status, now),
        *_of_training(status),
    ]


def is_notice(message: str) -> bool:
    """Whether a message of ``problems`` describes a stage that healthy runs pass through too."""
    return message == ALL_LEFT or message.endswith((RESTARTED, AGREED))


def _damage(status: Status) -> Iterator[str]:
    if status.damaged:
        rounds = shown_names([str(number) for number in status.damaged])
        yield f"Records are missing or damaged (round {rounds}): run gradientmail verify"


def _of_learners(status: Status) -> Iterator[str]:
    if status.stop_reached and all(one.state == "left" for one in status.learners):
        return
    if not any(one.state != "left" for one in status.learners):
        yield ALL_LEFT
        return
    silent = [one for one in status.learners if one.state == "silent"]
    if silent:
        times = [one.seen_seconds or 0.0 for one in silent]
        span = " to ".join(dict.fromkeys(map(shown_seconds, (min(times), max(times)))))
        yield (
            f"{_named(silent)} gave no sign of life for {span}: the process pauses (to evaluate, "
            "for example), has died, or cannot reach the mailbox. Look at its log. If it has died, "
            "start it again with the same learner_id. Any live learners go on without it"
        )
    rejected = [one for one in status.learners if one.rejected and one.state != "left"]
    for one in rejected:
        reason = one.rejected[-1]
        yield f"Contributions of {one.learner} are rejected ({reason}): look at its log"
    late = [one for one in status.learners if one.state == "late" and one not in rejected]
    if absent := [one for one in late if not one.share]:
        yield (
            f"{_each(absent)} is in none of the newest rounds. {PAUSED}. Otherwise it has just "
            "died, or is too slow for them: give it a faster link or machine, or raise "
            "quorum_size or sync_every in the next run. Its own log names the cause"
        )
    if late := [one for one in late if one.share]:
        yield (
            f"{_each(late)} is in {min(one.share for one in late):.0%} of the newest rounds. "
            f"{PAUSED}. Otherwise they close before it has published. Raise quorum_size or "
            "sync_every in the next run, let it upload less (delta_dtype), or give it a faster "
            "link or machine"
        )


def _stragglers(status: Status) -> Iterator[str]:
    timed = [one for one in status.learners if one.state == "live" and one.steps_per_second]
    fastest = max((one.steps_per_second or 0.0 for one in timed), default=0.0)
    slow = [one for one in timed if SLOWER * (one.steps_per_second or 0.0) < fastest]
    if slow and status.grace_share > 0.5:
        yield (
            f"Rounds wait {min(status.grace_share, 1):.0%} of their time for {_named(slow)}. "
            f"{PAUSED}. Otherwise its steps are too slow, and the others lose a part of the steps "
            "that they make meanwhile: give it smaller batches, or take it out of the run"
        )


def _standstill(status: Status, now: float) -> Iterator[str]:
    if status.committed_at is None or not status.rounds_per_hour:
        return
    usual, waited = 3600 / status.rounds_per_hour, now - status.committed_at
    lives = any(one.state != "left" for one in status.learners)
    if lives and waited > (longest := max(LATE_ROUNDS * usual, 60.0)):
        advice = "that is normal while the learners evaluate or save. Otherwise, look at their logs"
        if all(one.state in ("left", "silent") for one in status.learners):
            advice = "every learner has left or is silent. That is normal if the run is finished"
        elif (age := max(now - status.joined_at, 0.0)) < longest:
            advice = f"the learners started only {shown_seconds(age)} ago. {RESTARTED}"
        yield (
            f"No round was committed for {shown_seconds(waited)}, although one used to come every "
            f"{shown_seconds(usual)}: {advice}"
        )


def _of_training(status: Status) -> Iterator[str]:
    live = [one for one in status.learners if one.state in ("live", "late")]
    sick = [one for one in live if "loss" in one.metrics and one.metrics["loss"] is None]
    if sick:
        yield (
            f"The loss of {_named(sick)} is not a finite number: lower its learning rate, and "
            "reset its optimizer"
        )
    yield from _agreement(status)
    trend = dict(status.loss_trend)
    risen = rise([loss for number, loss in status.losses if number in trend])
    if risen is not None and rise(list(trend.values())) is not None:
        yield (
            f"The loss rises: {risen[1]:.3g} in the newest rounds, and it was {risen[0]:.3g}. "
            "That is normal if the learners have moved on to harder data, such as another shard. "
            "If a held-out loss keeps rising, lower the learning rate, or start a new run from an "
            "earlier checkpoint or export"
        )


def _agreement(status: Status) -> Iterator[str]:
    recent = (status.cosine or 0.0) if status.round >= FEW else 0.0
    first = status.first_cosine or 0.0
    if max(recent, first) > PARALLEL:
        cosine = f"{recent:.3f}" if recent > PARALLEL else f"{first:.3f} in the first rounds"
        yield (
            f"All learners move in the same direction (cosine {cosine}): they probably "
            "read the same data in the same order, and learn no more than one would. Give each its "
            "own part of the data, or its own seed. If they have that, this is harmless: it also "
            "happens on a very simple task, and early in training with large batches"
        )
    elif recent > NEARLY_PARALLEL:
        yield f"All learners move in the same direction (cosine {recent:.3f}). {AGREED}"


def rise(losses: list[float]) -> tuple[float, float] | None:
    """The best and the newest mean loss if the loss has risen beyond its noise, else None."""
    if len(losses) < 2 * FEW:
        return None
    width = FEW // 2
    windows = (losses[i : i + width] for i in range(len(losses) - FEW - width + 1))
    best, newest = min(windows, key=max), losses[-FEW:]
    # The median difference between consecutive losses is about one standard deviation of the
    # noise. A single jump in the loss hardly changes it.
    noise = statistics.median(abs(b - a) for a, b in pairwise(losses))
    least = max(RISING * abs(max(best)), SURE * noise * math.sqrt(1 / FEW + 1 / width))
    # The short rounds of a flush or the warmup are far noisier, and a few would sway a mean. So
    # most of the newest losses must exceed all of the best.
    if statistics.median_low(newest) - max(best) <= least:
        return None
    return sum(best) / width, sum(newest) / FEW


def _each(learners: list[LearnerStatus]) -> str:
    return f"Each of {_named(learners)}" if learners[1:] else _named(learners)


def _named(learners: list[LearnerStatus]) -> str:
    return shown_names([one.learner for one in learners])


def shown_seconds(seconds: float) -> str:
    """Format a duration like ``40 s``, ``12 min``, ``3.5 h`` or ``2.1 days``."""
    for size, unit in ((86_400, "days"), (3600, "h")):
        if seconds >= 2 * size:
            return f"{seconds / size:.1f} {unit}"
    return (
        f"{seconds / 60:.0f} min"
        if seconds >= 120
        else f"{seconds:{'.0f' if seconds >= 10 else '.2g'}} s"
    )
