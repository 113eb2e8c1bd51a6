"""Chooses which commit the run keeps as its best model, by ``best_metric`` or validation loss.

A node includes its best evaluation in each snapshot, as an *offer*, until the run has a better one.
The aggregator stores the choice in each record, and garbage collection keeps that state, so
nothing has to be uploaded for it. A node that joins also offers the stored evaluations of the
newest commits, such as one made after ``close``.

An evaluation usually measures a node's local model, which no other node has. The run keeps the
first state that contains all steps of that model, and the newest state until then. An older one
would be much worse while the loss falls fast. If the state has been deleted by the time that the
evaluation ends, the run keeps the nearest remaining one.
"""

from collections.abc import Iterable
from dataclasses import replace

from gradientmail.algorithm.run import ConfiguredRun
from gradientmail.core.exchange.records import Fields, RoundRecord, SnapshotRecord
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.features.metrics.evaluations import Evaluation, is_held_out_loss, loss_rank
from gradientmail.features.metrics.fields import Best, BestRound, MetricsSnapshot


def offers_in(run: ConfiguredRun, evaluations: Iterable[Evaluation]) -> list[Best]:
    """The finite values that may select the best state, each for the round that was measured."""
    if run.rules.keep_every == 0:
        return []
    metric = run.algorithm.best_metric
    return [
        Best(found.round, found.name, found.value, found.round, found.learner, found.model)
        for found in evaluations
        if found.value is not None
        if (found.name == metric if metric else is_held_out_loss(found.name))
    ]


def recent_offers(
    run: ConfiguredRun, latest: RoundRecord | None, stored: Iterable[Evaluation]
) -> list[Best]:
    """The offers among ``stored`` evaluations whose commits the mailbox still holds."""
    oldest = (latest.round if latest else -1) - len(run.fragments)
    return offers_in(run, (found for found in stored if found.round >= oldest))


def better(run: ConfiguredRun, known: Best | None, offers: Iterable[Best]) -> Best | None:
    """The best of ``known`` and the ``offers``. Of two metrics of equal rank, the first counts."""
    sign = -1 if run.algorithm.best_mode == "max" else 1
    best = known
    for offer in offers:
        if (
            best is None
            or loss_rank(offer.name) < loss_rank(best.name)
            or (offer.name == best.name and sign * offer.value < sign * best.value)
        ):
            best = offer
    return best


def best_after(
    run: ConfiguredRun, latest: RoundRecord | None, offers: Iterable[Best]
) -> Best | None:
    """The run's best state, among those that the mailbox holds after the ``latest`` commit."""
    known = best_of(latest)
    best = better(run, known, offers)
    if best is None or (best is known and best.merged is None):
        return best
    last = latest.round if latest else -1
    merged = _merged_at(run, best, last)
    newest = range(max(last - len(run.fragments), -1), last + 1)
    whole = [*run.kept_rounds(last), *newest, *([known.round] if known else ())]
    return replace(best, round=min(whole, key=lambda state: abs(state - merged)), merged=merged)


def _merged_at(run: ConfiguredRun, offer: Best, last: int) -> int:
    """The first round whose state contains the steps of an offer made after round ``last``."""
    if offer.merged is not None:
        return offer.merged
    if offer.model == "commit":
        return offer.measured
    # An offer comes with the next snapshot, unless it is late. Each fragment needs one more round.
    return min(last, offer.measured + run.in_flight) + len(run.fragments)


def best_of(record: RoundRecord | None) -> Best | None:
    """The run's best model after this round, if it has one."""
    return BestRound.of(record).best if record else None


def best_round(record: RoundRecord) -> int:
    """The last round of the run's best model; −1 if it has none."""
    best = best_of(record)
    return best.round if best else -1


def metrics_fields(_collector: Collector, snapshot: SnapshotRecord) -> Fields:
    """Return a snapshot's metrics, for its entry in the round's record."""
    return {"metrics": MetricsSnapshot.of(snapshot).metrics}


def best_fields(collector: Collector) -> Fields:
    """Choose the run's best model among the snapshots' offers, for the round's record."""
    offers = (MetricsSnapshot.of(each).best for _, each in sorted(collector.accepted.items()))
    run = ConfiguredRun.of(collector.context.run)
    return {"best": best_after(run, collector.previous, filter(None, offers))}
