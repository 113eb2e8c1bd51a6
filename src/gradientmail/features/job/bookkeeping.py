"""Keeps the run's ledger: each snapshot says what it adds, and the aggregator adds that up."""

import math
from collections.abc import Set as AbstractSet

from gradientmail.core.exchange.records import Fields, SnapshotRecord
from gradientmail.core.learner.hooks import Loaded, Taken
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.features.job.fields import JobSnapshot, LoopState
from gradientmail.features.job.holdings import Holding
from gradientmail.features.job.run_end import ending_of
from gradientmail.features.job.state import JobState


class LedgerListener:
    """Tells the run which training each snapshot holds, and counts what the commits have merged."""

    def __init__(self, job: JobState, name: str) -> None:
        self._job = job
        self._name = name

    def note_snapshot(self, taken: Taken) -> Fields:
        """Return the training that the snapshot adds to the ledger, for its record."""
        job = self._job
        counts = job.counts
        committed = counts.fragments[taken.fragment].committed
        return {
            "adds": counts.trail.addition(committed, counts.step, counts.uncounted(taken.fragment)),
            "loop": None if job.loop == LoopState() else job.loop,
            "counter": (job.process, counts.tokens),
        }

    def note_commit(self, loaded: Loaded) -> None:
        """Count the steps and samples that the loaded commit holds."""
        job = self._job
        job.counts.commit(
            loaded.record.fragment, loaded.merged, loaded.later, is_lost=loaded.is_lost
        )
        job.length.commit(loaded.record, self._name, job.present)

    def needs_snapshot(self, sent: AbstractSet[int]) -> bool:
        """Whether the run has yet to hear that this node has given up the job's goals."""
        job = self._job
        return job.counts.trail.by_count and bool(job.length.ledger.goals) and not sent


def ledger_participant_fields(collector: Collector, snapshot: SnapshotRecord) -> Fields:
    """Return what a snapshot adds to the ledger, and the state of its node's loop."""
    snapshot = JobSnapshot.of(snapshot)
    return {
        "loop": snapshot.loop,
        "counter": snapshot.counter,
        "adds": _addition_of(snapshot).samples,
        "is_paced": is_paced(collector),
    }


def ledger_fields(collector: Collector) -> Fields:
    """Return the round's entry of the ledger, for the record that commits its weights."""
    return {"samples": samples_after(collector), "holds": _holding_after(collector)}


def is_paced(collector: Collector) -> bool:
    """Whether the job has several named data sets, whose nodes keep pace with each other."""
    return len(ending_of(collector.context.poller).ledger.goals) > 1


def samples_after(collector: Collector) -> int:
    """The samples that the nodes have shown so far, which every fragment is about to hold."""
    ledger = ending_of(collector.context.poller).ledger
    expected = ledger.expected(collector.participants)
    expected[collector.fragment.index] = _holding_after(collector).samples
    before = ledger.latest.samples_so_far if ledger.latest else 0
    return max(math.floor(min(expected)), before)


def _holding_after(collector: Collector) -> Holding:
    """What the fragment holds after this round. A delta that clipping drops adds nothing."""
    merged = (part.learner for part in collector.participants if part.merged_share)
    additions = {learner: _addition_of(collector.accepted[learner]) for learner in merged}
    return ending_of(collector.context.poller).ledger.added(collector.fragment.index, additions)


def _addition_of(snapshot: SnapshotRecord) -> Holding:
    """What a snapshot adds to the ledger. A published node reports only its samples."""
    return JobSnapshot.of(snapshot).adds or Holding(snapshot.tokens)
