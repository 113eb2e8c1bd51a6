"""Checks the invariants that a run's records and keys show, without reading a payload."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator

from gradientmail.core.exchange import layout
from gradientmail.core.syncer.retention import round_of
from gradientmail.node.records import ExtendedRound
from gradientmail.node.run import ExtendedRun
from gradientmail.verification.report import Violation

MOST_BEATS = 8
"""One node may have at most this many heartbeats in the mailbox.

A process has two heartbeats while it renews its lease. A killed process leaves one or two for its
successor to delete. Several successors in a row may be killed before they do so.
"""


def most_leftover_rounds(fragments: int) -> int:
    """How many rounds may have unswept objects. A thorough cleanup runs about every 4·P commits."""
    return 4 * fragments + 8


def record_violations(run: ExtendedRun, number: int, record: ExtendedRound) -> Iterator[Violation]:
    """The violations that a round's record shows by itself."""
    key = layout.round_key(number)
    schedule = run.schedule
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
    is_thin = "theta" not in run.storage.stored
    highest_whole = record.version if is_thin else 0
    if record.whole > highest_whole:
        yield Violation("theta", key, f"it names version {record.whole} as stored whole")
    yield from (Violation("participants", key, text) for text in _participant_faults(run, record))


def _participant_faults(run: ExtendedRun, record: ExtendedRound) -> Iterator[str]:
    if not record.participants:
        yield "nobody contributed"
    for participant in record.participants:
        learner = participant.learner
        weight = run.weight(participant.tokens, participant.steps, is_paced=participant.is_paced)
        if weight <= 0 or participant.weight != weight:
            counts = f"{participant.tokens} tokens in {participant.steps} steps"
            yield f"{learner} has weight {participant.weight!r} for {counts}, expected {weight!r}"
        length = participant.length
        has_length = length is not None
        is_current = record.format == run.format
        if participant.scale > 1 or (is_current and has_length != run.rules.records_norms):
            yield f"{learner} has the length {length!r} and the scale {participant.scale!r}"
    names = [participant.learner for participant in record.participants]
    names += [learner for learner, _reason in record.rejected]
    for learner, times in Counter(names).items():
        if times > 1:
            yield f"{learner} is listed {times} times"
    merged = [participant for participant in record.participants if participant.scale > 0]
    has_pairs = len(merged) >= 2
    cosine = record.cosine
    if (cosine is not None) != has_pairs or abs(cosine or 0.0) > 1:
        yield f"cosine {cosine!r} of {len(record.participants)} contributions"


def copy_violations(strays: Iterable[str]) -> Iterator[Violation]:
    """A violation for each foreign key that begins like a record's.

    A program that synchronizes folders leaves such a copy if two nodes have committed one round.
    """
    for key in strays:
        found = re.match(rf"{layout.ROUNDS}([0-9]{{10}})(?![0-9])", key)
        if found:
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
    """A violation for each node whose heartbeats pile up."""
    beats = Counter(learner for learner, _ in layout.beats_among(keys))
    for learner, count in sorted(beats.items()):
        if count > MOST_BEATS:
            text = f"{count} heartbeats, expected at most {MOST_BEATS}"
            yield Violation("leases", layout.beats_prefix(learner), text)
