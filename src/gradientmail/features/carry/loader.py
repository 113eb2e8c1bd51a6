"""Keeps a share of the steps that a node has made between its snapshot and the commit.

A node trains on after a snapshot. When it loads the commit, it keeps the fraction ``carry`` of the
change in its parameters since their *origin*: the point at which its unmerged steps began.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from gradientmail.backend.base import Array, Parameters, Stage
from gradientmail.core.algorithm.options import PublishedOptions
from gradientmail.core.exchange.records import Participant, RoundRecord
from gradientmail.core.learner.loader import Kept, Loader
from gradientmail.core.learner.shared_state import Arrival, Outgoing, Version
from gradientmail.core.syncer.context import Context
from gradientmail.events.reporting import logger
from gradientmail.features.job.fields import JobParticipant
from gradientmail.features.job.state import JobState
from gradientmail.features.outages.watch import OutageState
from gradientmail.features.recipes.base import LateSteps
from gradientmail.features.recipes.classic import CARRY
from gradientmail.features.recipes.fields import RecipeRound
from gradientmail.features.recipes.run import RecipeRun, facts_of


@dataclass(frozen=True, slots=True)
class Origin:
    """The parameters and counters at the point where a node's unmerged steps begin.

    When the node loads a commit, it keeps the fraction ``carry`` of its progress since this point.
    """

    anchor: Version
    """This object is valid only while ``anchor`` is the last commit loaded into the model."""
    staged: Mapping[str, Array]
    """The parameters at the snapshot that was merged, or those of ``anchor`` if none was."""
    steps: int
    """The number of steps from ``anchor`` to ``staged``. A commit has merged these steps."""
    tokens: int


def carries(algorithm: PublishedOptions, wanted: float | None) -> bool:
    """Whether a learner whose ``carry`` is ``wanted`` may keep some of its unmerged steps.

    With ``overlap_steps=0`` there are none, and ``mixing`` already keeps a share of all steps.
    """
    return wanted != 0 and not algorithm.mixing and algorithm.overlap_steps != 0


def default_carry(run: RecipeRun, record: RoundRecord, *, made: int, merged: int) -> float:
    """The default ``carry`` at a commit that has ``merged`` of the steps that a node ``made``.

    One step is late on any link. A run that chooses its shortest period does not count that.
    """
    if run.is_plain:
        return CARRY
    on_time = merged + 1 if run.schedule.is_open else merged
    late = 1 - on_time / max(made, 1)
    steps = max((part.steps for part in record.participants), default=0)
    is_short = run.schedule.is_short(record.round, steps)
    late_steps = LateSteps(late, len(record.participants), is_short)
    return run.recipe.carry(facts_of(record), late_steps)


class Carry(Loader):
    """Holds each uploaded snapshot's parameters until its commit arrives.

    The node needs them to compute its progress since the snapshot, of which it keeps the fraction
    ``carry``.
    """

    keeps_snapshots = True

    def __init__(
        self, context: Context, job: JobState, outage: OutageState, carry: float | None
    ) -> None:
        """Without a ``carry``, the run's recipe chooses the fraction."""
        self._run = RecipeRun.of(context.run)
        self._poller = context.poller
        self._memory = context.memory
        self._learner = context.learner
        self._job = job
        self._shared_state = job.shared
        self._outage = outage
        self._carry = carry
        self._sent: dict[int, Outgoing] = {}
        """By fragment, this learner's newest snapshot."""

    async def hold(self, outgoing: Outgoing) -> None:
        """Hold a snapshot that a commit may merge, unless it is final and no step follows it."""
        if not outgoing.final and self._poller.next_round <= outgoing.round:
            self._sent[outgoing.fragment] = outgoing

    def release_used(self) -> None:
        """Release the snapshots whose anchor the learner has replaced."""
        anchors = self._shared_state.anchors
        self._sent = {
            fragment: snapshot
            for fragment, snapshot in self._sent.items()
            if snapshot.anchor is anchors[fragment]
        }

    def release(self) -> None:
        """Release all snapshots."""
        self._sent.clear()

    async def prepare(self, record: RoundRecord) -> None:
        """Page in the anchor if the commit lacks this learner, whose steps then began there."""
        if record.part_of(self._learner) is None:
            await self._memory.page_in(self._shared_state.anchors[record.fragment].payload.buffer)

    def stage(self, commits: Sequence[RoundRecord | None], stage: Stage) -> Origin | None:
        """Find the origin for a commit and stage it for the model. Runs on a worker thread.

        Returns None if the unmerged steps are to be dropped. That happens if
        a commit since the anchor may have merged a snapshot that this node no longer has. Carried
        steps could then count twice.
        """
        record = commits[-1]
        if record is None:
            return None
        anchor = self._shared_state.anchors[record.fragment]
        sent = self._sent.get(record.fragment)
        for commit in commits:
            if commit is None:
                return None
            own_part = commit.part_of(self._learner)
            if own_part is None:
                continue
            if sent is None or sent.anchor is not anchor:
                return None
            # A snapshot may be left from before a restart. A checkpoint may hold the same steps.
            if self._is_of_other_process(own_part) and not self._shared_state.counts.resumed_at:
                continue
            if (sent.round, sent.local_step) != (commit.round, own_part.local_step):
                return None
            return Origin(anchor, stage(sent.copy.arrays), own_part.steps, own_part.tokens)
        return Origin(anchor, stage(anchor.arrays), steps=0, tokens=0)

    def _is_of_other_process(self, part: Participant) -> bool:
        counter = JobParticipant.of(part).counter
        return counter is not None and counter[0] != self._job.process

    def write(
        self, parameters: Parameters, arrival: Arrival, mixing: float, *, is_flushing: bool
    ) -> Kept:
        """Load a commit plus a fraction of the change since its origin. A flush keeps it all."""
        # Use the origin only once: in a second call, the model may already hold the commit.
        origin = arrival.origin
        arrival.origin = None
        record = RecipeRound.of(arrival.record)
        anchor = self._shared_state.anchors[record.fragment]
        if not (isinstance(origin, Origin) and origin.anchor is anchor):
            parameters.apply(arrival.staged, mixing=mixing)
            return Kept(mixing, is_lost=True)
        share = 1.0 if is_flushing else self._share(record, origin.steps)
        if not share:
            parameters.apply(arrival.staged, mixing=0.0)
        elif record.alone and origin.steps and share == 1:
            pass  # the commit is a rounded copy of this model, whose next delta has the rest
        elif not parameters.carry_over(arrival.staged, origin.staged, share):
            share = 0.0  # the backend has written the plain commit
        return Kept(share, (origin.steps, origin.tokens))

    def _share(self, record: RoundRecord, merged: int) -> float:
        """Return the fraction to keep of the steps after the ``merged`` ones."""
        if self._carry is not None:
            return self._carry
        made, _ = self._job.counts.unmerged(record.fragment)
        share = default_carry(self._run, record, made=made, merged=merged)
        if share < 1 and self._was_held_up(record):
            logger.info(
                "an outage has delayed round %d, so this node keeps all of its later steps. "
                "To keep only a share of them, pass carry=",
                record.round,
            )
            return 1.0
        return share

    def _was_held_up(self, record: RoundRecord) -> bool:
        """Whether an outage has delayed this node's round by more steps than that round merges.

        Those steps may be much of the job, so the default ``carry`` keeps them all.
        """
        part = record.part_of(self._learner)
        if part is None:
            return False
        return self._outage.step - part.local_step > part.steps
