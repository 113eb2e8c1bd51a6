"""Loads commits into the model (aligns it), and counts the node's steps that they include."""

from dataclasses import replace

from gradientmail.backend.base import Parameters
from gradientmail.core.learner.hooks import Hooks, Loaded
from gradientmail.core.learner.shared_state import Arrival, Repair, SharedState
from gradientmail.core.learner.snapshots import Snapshots
from gradientmail.core.run import Run
from gradientmail.events import Aligned, ParametersNotFinite


class Aligner:
    """Loads downloaded commits into the model, through its ``Loader``.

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
        hooks: Hooks,
        name: str,
    ) -> None:
        self._parameters = parameters
        self._run = run
        self._shared_state = shared_state
        self._counts = shared_state.counts
        self._snapshots = snapshots
        self._hooks = hooks
        self._name = name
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
        own_part = record.part_of(self._name)
        taken = (own_part.steps, own_part.tokens) if own_part else (0, 0)
        merged = arrival.merged + (own_part.merged_steps if own_part else 0)
        if arrival.version is None:  # unreadable, but the steps that it merged must not count again
            counts.deduct(fragment, *taken)
            shared_state.rounds_seen = max(shared_state.rounds_seen, record.round)
            return

        mixing = self._run.algorithm.mixing
        is_flushing = self._snapshots.is_flushing
        kept = self._hooks.loader.write(self._parameters, arrival, mixing, is_flushing=is_flushing)
        shared_state.anchors[fragment] = arrival.version
        later = counts.restart(fragment, taken=kept.taken or taken, kept=kept.share)
        # A commit that was retried arrives after newer ones.
        shared_state.rounds_seen = max(shared_state.rounds_seen, record.round)
        is_dropped = own_part is not None and not own_part.merged_share
        delay = self._snapshots.steps_since(record.round)
        loaded = Loaded(record, delay, merged, later, is_lost=is_dropped or kept.is_lost)
        for note_commit in self._hooks.on_commit:
            note_commit(loaded)
        event = Aligned(
            round=record.round,
            fragment=fragment,
            version=record.version,
            steps_replaced=later[0],
            waited_seconds=self.waited,
        )
        shared_state.emit(event)

    def keeps_steps(self) -> bool:
        """Whether applying a commit may leave some local steps in a fragment."""
        return bool(
            self._run.algorithm.mixing or (self._hooks.loader.keeps_snapshots and self._counts.step)
        )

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
                # A new object, so that no older snapshot has it.
                anchors[fragment] = replace(version)
                restored.append(fragment)
        self._counts.discard(restored)
        self._snapshots.take_back(repair)
        if spoiled:
            for note_repair in self._hooks.on_repair:
                note_repair()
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
