"""Adds a round's times and samples to the ``Tally``, the totals that give the run's speedup."""

from gradientmail.core.exchange.records import Fields
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.features.diagnostics.fields import TalliedRound, TalliedSnapshot
from gradientmail.features.diagnostics.tally import Tally, stored_amount
from gradientmail.features.job.fields import JobParticipant


def tally_fields(collector: Collector) -> Fields:
    """Return the time, and the run's totals, for a round's record."""
    return {"closed_at": collector.context.clock.wall(), "tally": tally_after(collector)}


def tally_after(collector: Collector) -> Tally | None:
    """Return the tally that includes this round; None once a round or a snapshot lacks its part."""
    context = collector.context
    snapshots = {name: TalliedSnapshot.of(each) for name, each in collector.accepted.items()}
    previous = TalliedRound.of_optional(collector.previous)
    before = Tally() if previous is None else previous.tally
    sheets = {name: each.timesheet for name, each in sorted(snapshots.items()) if each.timesheet}
    if before is None or len(sheets) < len(snapshots):
        return None

    # If all of these nodes have joined since the last commit, the run had none in between.
    joined_at = min(sheet.since for sheet in sheets.values())
    began_at = joined_at if previous is None else max(joined_at, previous.closed_at or 0.0)
    seconds = max((context.clock.wall() or 0.0) - began_at, 0.0)

    records = context.poller.commit_log.history.values()
    last = {
        part.learner: JobParticipant.of(part) for record in records for part in record.participants
    }
    new_samples = {
        part.learner: JobParticipant.of(part).samples_since(last.get(part.learner))
        for part in collector.participants
    }
    waited = 0.0
    for name, sheet in sheets.items():
        only_waits = snapshots[name].final and not new_samples[name]
        waited += sheet.speed * (seconds if only_waits else sheet.waited)
    merged = sum(part.tokens for part in collector.participants if part.merged_share)

    paces = {before.fastest: (before.speed, before.pauses)}
    paces |= {name: (sheet.speed, sheet.pauses) for name, sheet in sheets.items() if sheet.speed}
    fastest = max(paces, key=lambda name: paces[name])
    speed, pauses = paces[fastest]
    return Tally(
        seconds=stored_amount(before.seconds + seconds),
        rounds=min(before.rounds, collector.round) + (not collector.all_final),
        nodes=max(before.nodes, len(snapshots)),
        made=stored_amount(before.made + sum(new_samples.values())),
        merged=stored_amount(before.merged + merged / len(context.run.fragments)),
        waited=stored_amount(before.waited + waited),
        fastest=fastest,
        speed=speed,
        pauses=pauses,
    )
