"""Chooses the state that a run keeps as its best, by the held-out loss.

A node offers its best evaluation in each snapshot, until the run has a better one. The closer
names the choice in each record, and no sweep deletes that state. Nothing is uploaded for it.

An evaluation is usually of a node's own model, which no other node has. What the run keeps is the
commit that this model held. If the evaluation took so long that this commit is gone, it keeps the
nearest one that is left.
"""

from collections.abc import Iterable
from dataclasses import replace

from gradientmail.exchange.evaluations import Evaluation, is_held_out_loss
from gradientmail.exchange.records import Best, RoundRecord
from gradientmail.run import Run


def offers_in(evaluations: Iterable[Evaluation]) -> list[Best]:
    """The finite held-out losses among ``evaluations``, each for the round that was measured."""
    return [
        Best(found.round, found.name, found.value, found.round, found.learner, found.model)
        for found in evaluations
        if found.value is not None and is_held_out_loss(found.name)
    ]


def better(known: Best | None, offers: Iterable[Best]) -> Best | None:
    """The offer with the lowest loss, if it beats ``known``. The first metric stays the measure."""
    best = known
    for offer in offers:
        if best is None or (offer.name == best.name and offer.value < best.value):
            best = offer
    return best


def best_after(run: Run, latest: RoundRecord | None, offers: Iterable[Best]) -> Best | None:
    """The run's best state, among those that the mailbox holds after the ``latest`` commit."""
    known = latest.best if latest else None
    best = better(known, offers)
    if best is None or best is known:
        return best
    last = latest.round if latest else -1
    newest = range(max(last - len(run.fragments), -1), last + 1)
    whole = [*run.kept_rounds(last), *newest, *([known.round] if known else ())]
    return replace(best, round=min(whole, key=lambda state: abs(state - best.measured)))
