"""Tells a run's ordinary rounds from the quick ones of a flush."""

from collections.abc import Sequence

from gradientmail.algorithm.schedule import Schedule
from gradientmail.exchange.records import RoundRecord


def full_rounds(records: Sequence[RoundRecord], schedule: Schedule) -> list[RoundRecord]:
    """Thin out ``records`` until some learner makes half a round's steps from each to the next.

    A flush commits every fragment within a few steps. So it counts as about one round.
    """
    kept: list[RoundRecord] = []
    reached: dict[str, int] = {}  # by learner, its local step in the newest kept record with it
    for record in records:
        steps = {part.learner: part.local_step for part in record.participants}
        # A restart sets a learner's count back.
        made = max((abs(step - reached.get(who, 0)) for who, step in steps.items()), default=0)
        if not kept or 2 * made >= schedule.gap(record.round):
            kept.append(record)
            reached |= steps
    return kept
