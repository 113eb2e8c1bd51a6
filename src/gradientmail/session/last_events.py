"""Composes what a node says when it leaves: warnings about lost steps, and the summary."""

from collections.abc import Iterator

from gradientmail.events import Closed, Event
from gradientmail.features.diagnostics.lost_steps import lost_steps, run_unfinished
from gradientmail.features.diagnostics.progress import MeanSpeeds
from gradientmail.features.diagnostics.speedups import speedup_of
from gradientmail.features.job.outcome import Outcome
from gradientmail.features.job.stop_reasons import StopReason
from gradientmail.node.running_node import JobNode


def warnings_at_close(node: JobNode, reason: StopReason) -> Iterator[Event]:
    """Yield warnings if the run lacks the node's steps, or is left unfinished."""
    learner = node.learner
    moved_unseen = node.outcome is Outcome.UNCOUNTED
    lost = lost_steps(learner.name, node.run, learner.counts, moved_unseen=moved_unseen)
    if lost and not learner.run_state().is_finished and not _is_left_out(node):
        yield lost
    unfinished = run_unfinished(learner.run_state(), learner.counts)
    if unfinished and reason is StopReason.PROGRAM:
        yield unfinished


def _is_left_out(node: JobNode) -> bool:
    """Whether ``stop --node`` or outlier clipping drops this node's steps. Both warn too."""
    job = node.shared_state.job
    parts = filter(None, (record.part_of(node.learner.name) for record in job.records))
    return job.is_out or any(not part.merged_share for part in parts)


def closed(
    node: JobNode, speeds: MeanSpeeds, reason: StopReason | None, *, has_failed: bool
) -> Closed:
    """Return a node's last event. Only a clean close has a ``reason``."""
    clean = reason is not None
    job = node.shared_state.job
    run = node.run
    speed, own_speed = speeds.read()
    steps = job.counts.step - job.counts.resumed_at
    speedup = speedup_of(job.records, run.manifest, run.algorithm.total_samples)
    said = "" if reason is None else reason.value
    return Closed(
        learner=node.syncer.settings.learner,
        rounds_seen=node.shared_state.rounds_seen,
        clean=clean,
        merged_share=job.counts.merged_share(),
        steps=steps,
        reason="incomplete" if has_failed else said,
        progress=job.length.committed_share(),
        samples_per_second=speed,
        own_samples_per_second=own_speed,
        unit=run.manifest.unit_name,
        speedup=speedup if clean and steps and not has_failed else None,
    )
