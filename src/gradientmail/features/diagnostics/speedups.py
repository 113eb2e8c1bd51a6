"""Computes a run's speedup over one machine, from the time totals in its newest round record."""

from collections.abc import Sequence
from statistics import fmean

from gradientmail.core.exchange.records import Manifest, RoundRecord
from gradientmail.events.speedup import Speedup
from gradientmail.features.diagnostics.fields import TalliedRound
from gradientmail.features.job.fields import JobManifest, JobRound


def speedup_of(
    records: Sequence[RoundRecord], manifest: Manifest, total_samples: int | None
) -> Speedup | None:
    """Return None unless several nodes have trained together, and have measured their time.

    ``records`` are the run's newest, in order.
    """
    tally = TalliedRound.of(records[-1]).tally if records else None
    if tally is None or tally.nodes < 2 or min(tally.speed, tally.seconds, tally.made) < 1e-9:
        return None
    fragments = len(manifest.plan)
    counted = JobRound.of(records[-1]).samples_so_far
    excess = max(counted - (total_samples or counted), 0)
    done = max(counted - excess - JobManifest.of(manifest).samples, 1)

    # Until the run's end, each fragment lacks the steps since its last round, but will get them.
    pending = 0.0
    if total_samples is None or counted < total_samples:
        at_last_rounds = [JobRound.of(record).samples_so_far for record in records[-fragments:]]
        at_last_rounds += [JobManifest.of(manifest).samples] * max(
            fragments - 1 - records[-1].round, 0
        )
        pending = counted - fmean(at_last_rounds)

    intervals = tally.rounds / fragments
    job_samples = (
        None
        if total_samples is None
        else max(total_samples - JobManifest.of(manifest).samples, done)
    )
    return Speedup(
        seconds=tally.seconds,
        seconds_alone=done / tally.speed + tally.pauses,
        fastest=tally.fastest,
        nodes=tally.nodes,
        repeated=min(excess / tally.made, 1.0),
        dropped=max(1 - (tally.merged + pending) / tally.made, 0.0),
        waiting=tally.waited / (tally.made + tally.waited),
        intervals=intervals,
        job_intervals=None if job_samples is None else intervals * job_samples / done,
    )
