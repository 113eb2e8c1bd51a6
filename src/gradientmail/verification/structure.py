"""Checks of records and keys alone, without reading a payload."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator

from gradientmail.exchange import layout
from gradientmail.exchange.records import RoundRecord
from gradientmail.run import Run
from gradientmail.syncer.retention import round_of
from gradientmail.verification.report import Violation

MOST_BEATS = 8
"""One learner may have at most this many beats in the mailbox.

A process has two beats while it renews its lease. A killed process leaves one or two for its
successor to delete. Several successors in a row may be killed before they do so.
"""


def most_leftover_rounds(fragments: int) -> int:
    """How many rounds may have unswept objects. A thorough sweep runs about every 4·P commits."""
    return 4 * fragments + 8


def record_violations(run: Run, number: int, record: RoundRecord) -> Iterator[Violation]:
    """The violations that a round's record shows by itself."""
    key, schedule = layout.round_key(number), run.schedule
    place = (record.round, record.fragment, record.version, record.step)
    expected = (
        number,
        schedule.fragment(number),
        schedule.version(number),
        max(schedule.due_step(number), record.step if schedule.adaptive else 0),
    )
    if place != expected:
        yield Violation(
            "versions", key, f"round, fragment, version, step are {place}, expected {expected}"
        )
    if (record.update is None) != (run.algorithm.commit_dtype is None):
        yield Violation("theta", key, "it must have an update if and only if commit_dtype is set")
    if record.whole > record.version * ("theta" not in run.storage.stored):
        yield Violation("theta", key, f"it names version {record.whole} as stored whole")
    yield from (Violation("participants", key, text) for text in _participant_faults(run, record))


def _participant_faults(run: Run, record: RoundRecord) -> Iterator[str]:
    if not record.participants:
        yield "nobody contributed"
    for one in record.participants:
        weight = run.weight(one.tokens, one.steps)
        if weight <= 0 or one.weight != weight:
            counts = f"{one.tokens} tokens in {one.steps} steps"
            yield f"{one.learner} has weight {one.weight!r} for {counts}, expected {weight!r}"
        if one.scale > 1 or (one.length is None) == run.rules.caps_momentum:
            yield f"{one.learner} has the length {one.length!r} and the scale {one.scale!r}"
    names = [one.learner for one in record.participants] + [who for who, _ in record.rejected]
    for learner, times in Counter(names).items():
        if times > 1:
            yield f"{learner} is listed {times} times"
    cosine, few = record.cosine, sum(one.scale > 0 for one in record.participants) < 2
    if (cosine is None) != few or (cosine is not None and abs(cosine) > 1):
        yield f"cosine {cosine!r} of {len(record.participants)} contributions"


def copy_violations(strays: Iterable[str]) -> Iterator[Violation]:
    """A violation for each foreign key that begins like a record's.

    A program that synchronizes folders leaves such a copy if two nodes have committed one round.
    """
    for key in strays:
        if found := re.match(rf"{layout.ROUNDS}([0-9]{{10}})(?![0-9])", key):
            text = f"a second record of round {int(found[1])}, which may have been committed twice"
            yield Violation("records", key, text)


def leftover_violations(stale: Iterable[str], last: int, fragments: int) -> Iterator[Violation]:
    """A violation if the ``stale`` keys are many; ``last`` is the newest committed round."""
    left: dict[int, list[str]] = {}
    for key in stale:
        left.setdefault(round_of(key) or 0, []).append(key)
    if len(left) > most_leftover_rounds(fragments):
        oldest = left[min(left)][0]
        yield Violation(
            "leftovers",
            oldest,
            f"objects of {len(left)} rounds, {min(left)} to {max(left)}, remain although no node "
            f"needs them after round {last}; expected at most {most_leftover_rounds(fragments)} "
            "such rounds",
        )


def lease_violations(keys: Iterable[str]) -> Iterator[Violation]:
    """A violation for each learner whose beats pile up."""
    beats = Counter(learner for learner, _ in layout.beats_among(keys))
    for learner, count in sorted(beats.items()):
        if count > MOST_BEATS:
            text = f"{count} beats, expected at most {MOST_BEATS}"
            yield Violation("leases", layout.beats_prefix(learner), text)
