"""Loads commits into the model (aligns it), and counts the node's steps that they include."""

from dataclasses import replace

from gradientmail.backend.base import Parameters
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.learner.shared_state import Arrival, Origin, Repair, SharedState
from gradientmail.core.learner.snapshots import Snapshots
from gradientmail.events import Aligned, ParametersNotFinite
from gradientmail.events.reporting import logger
from gradientmail.features.model_state.model_state import ModelState
from gradientmail.node.run import Run, round_of


class Aligner:
    """Loads downloaded commits into the model, keeping the fraction ``carry`` of later progress.

    It also restores fragments that hold NaN or infinity from their last commit. Used on the
    training thread.
    """

    def __init__(
        self,
        parameters: Parameters,
        run: Run,
        shared_state: SharedState,
        snapshots: Snapshots,
        *,
        model_state: ModelState,
        name: str,
        carry: float | None,
    ) -> None:
        self._parameters = parameters
        self._run = run
        self._shared_state = shared_state
        self._counts = shared_state.counts
        self._snapshots = snapshots
        self._model_state = model_state
        self._name = name
        self._carry = carry
        self.waited = 0.0
        """How many seconds the current step has waited for a commit."""
        self._last_repair: tuple[int, tuple[str, ...]] | None = None
        """At the last repair: the newest round seen, and the tensors that were not finite."""

    def align(self, arrival: Arrival) -> None:
        """Load a commit into the model. Safe to repeat with the same arrival after Ctrl-C."""
        shared_state = self._shared_state
        counts = self._counts
        record = arrival.record
        fragment = record.fragment
        self._snapshots.note_commit(record)
        own_part = record.part_of(self._name)
        taken = (own_part.steps, own_part.tokens) if own_part else (0, 0)
        merged = arrival.merged + (own_part.merged_steps if own_part else 0)
        if arrival.version is None:  # unreadable, but the steps that it merged must not count again
            counts.deduct(fragment, *taken)
            shared_state.rounds_seen = max(shared_state.rounds_seen, record.round)
            return

        # Use the origin only once: in a second call, the model may already hold the commit.
        origin = arrival.origin
        arrival.origin = None
        has_origin = origin is not None and origin.anchor is shared_state.anchors[fragment]
        if origin is not None and has_origin:
            taken = origin.steps, origin.tokens
            local_share = self._write_with_carry(arrival, origin)
        else:
            local_share = self._run.algorithm.mixing
            self._parameters.apply(arrival.staged, mixing=local_share)
        shared_state.anchors[fragment] = arrival.version

        later = counts.restart(fragment, taken=taken, kept=local_share)
        # A commit that was retried arrives after newer ones.
        shared_state.rounds_seen = max(shared_state.rounds_seen, record.round)
        is_dropped = own_part is not None and not own_part.scale
        is_lost = is_dropped or (self._carry != 0 and not has_origin)
        counts.commit(fragment, merged, later, is_lost=is_lost)
        shared_state.length.commit(record, self._name, shared_state.present)
        self._snapshots.rate_factor.note_round(
            fragment, counts.step, nodes=round_of(record).nodes, gain=record.next_gain
        )
        event = Aligned(
            round=record.round,
            fragment=fragment,
            version=record.version,
            steps_replaced=later[0],
            waited_seconds=self.waited,
        )
        shared_state.emit(event)

    def _write_with_carry(self, arrival: Arrival, origin: Origin) -> float:
        """Load a commit plus a fraction of the change since ``origin``; return that fraction."""
        carry_share = self._share_to_carry(arrival.record, origin.steps)
        if not carry_share:
            self._parameters.apply(arrival.staged, mixing=0.0)
            return 0.0
        if arrival.record.alone and origin.steps and carry_share == 1:
            return 1.0  # the commit is a rounded copy of this model, whose next delta has the rest
        carried = self._parameters.carry_over(arrival.staged, origin.staged, carry_share)
        return carry_share if carried else 0.0  # else the backend wrote the plain commit

    def _share_to_carry(self, record: RoundRecord, merged: int) -> float:
        """Return the fraction to keep of the steps after the ``merged`` ones; 1 during a flush."""
        if self._snapshots.is_flushing:
            return 1.0
        if self._carry is not None:
            return self._carry
        made, _ = self._counts.unmerged(record.fragment)
        share = self._run.carry_at(record, made=made, merged=merged)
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
        part = record.part_of(self._name)
        if part is None:
            return False
        return self._shared_state.outage_step - part.local_step > part.steps

    def keeps_steps(self) -> bool:
        """Whether applying a commit may leave some local steps in a fragment."""
        return bool(self._run.algorithm.mixing or (self._carry != 0 and self._counts.step))

    def repair(self, repair: Repair) -> None:
        """Restore every fragment that is not finite from its anchor, and publish the round again.

        All such fragments are restored at once, because the next backward pass would spread a
        single NaN everywhere. The tensors that ``repair`` names are ignored if its snapshot
        predates the last repair.
        """
        anchors = self._shared_state.anchors
        named = repair.not_finite if self._snapshots.is_recent(repair) else ()
        not_finite_now = set(self._parameters.not_finite())
        spoiled = not_finite_now | self._run.tensors_of(named)
        restored = list[int]()
        for fragment, version in enumerate(anchors):
            if spoiled & self._run.tensors_of(version.arrays):
                self._parameters.apply(self._parameters.stage(version.arrays))
                anchors[fragment] = replace(version)  # a new object: see ``Origin.anchor``
                restored.append(fragment)
        self._counts.discard(restored, self._run.algorithm.total_samples)
        self._snapshots.take_back(repair)
        if spoiled:
            self._model_state.recover()
            # Report at once: the user must reset NaN optimizer state before the next step.
            tensors = tuple(sorted(spoiled))
            this_repair = self._shared_state.rounds_seen, tensors
            event = ParametersNotFinite(
                tensors=tensors,
                round=repair.round,
                beyond=tuple(sorted(spoiled - not_finite_now)),
                again=this_repair == self._last_repair,
                averaged=tuple(name for name in tensors if name in self._parameters.averaged),
            )
            self._last_repair = this_repair
            self._shared_state.emit_in_step(event)
