"""Finds what training changes in the model besides the fragments, and shares it through the run.

Such *state* cannot be averaged: a mean of two codebooks is no codebook. So one node, the *source*,
copies its state now and then, and offers that copy with its snapshots. The other nodes load each
version that a round has accepted. Another node offers its own once it has changed a tensor that the
source does not keep up to date, or if it makes many more steps than the source. So the source is
one of the fastest nodes, and one that has left is replaced.
"""

import math
from collections.abc import Callable, Collection, Container, Mapping
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from gradientmail.backend.base import Parameters
from gradientmail.backend.state import Checksum, State, Values, has_nan, is_all_nan
from gradientmail.core.exchange.records import Fields
from gradientmail.core.learner.hooks import Taken
from gradientmail.core.run import Run
from gradientmail.events.base import shown_names
from gradientmail.events.reporting import logger
from gradientmail.events.spelling import as_user_writes
from gradientmail.features.job.state import JobState
from gradientmail.features.model_state.fields import StateRound
from gradientmail.features.model_state.stored_state import StateCopy, StateQueue, StoredState
from gradientmail.utils.schema import OUTSIDE

SCAN_SHARE = 0.01
"""Reading the tensors that have not changed so far takes at most this share of a node's time."""
TRAFFIC_SHARE = 0.25
"""The state is uploaded so seldom that its bytes are about this share of the source's deltas."""
FREE_BYTES = 2**18
"""A state of at most this size is uploaded in every sync interval, whatever the model's size."""
PATIENCE = 3
"""The source no longer keeps its tensors up to date once it has missed this many uploads."""
FASTER = 1.5
"""A node takes the place of a source if it makes over this many times as many steps."""
UNKNOWN = Checksum()


class _Look(NamedTuple):
    """The state at one moment. On a GPU, its parts arrive some steps later."""

    checksums: Mapping[str, Checksum]
    agreed: Mapping[str, Checksum]
    """The tensors' last values in the run, at that moment."""
    copies: Mapping[str, Callable[[], Values]]
    """The values of some tensors that had changed before."""


class ModelState:
    """Copies the state that this node has changed, and loads the run's. On the training thread."""

    def __init__(
        self,
        parameters: Parameters,
        run: Run,
        job: JobState,
        queue: StateQueue,
        name: str,
        now: Callable[[], float],
    ) -> None:
        """Load the run's state, and note the values of all other tensors."""
        self._parameters = parameters
        shared_state = job.shared
        self._shared_state = shared_state
        self._job = job
        self._queue = queue
        self._name = name
        self._now = now
        self._fragments = len(run.fragments)
        deltas = sum(fragment.delta.nbytes for fragment in run.fragments)
        self._bytes_per_interval = max(TRAFFIC_SHARE * deltas, FREE_BYTES)
        self._held = self._queue.newest
        self._held_since = shared_state.rounds_seen
        self._moving: Collection[str] = self._held.digests if self._held else ()
        """The tensors that the newest version has changed."""
        self._offers: dict[int, dict[str, Checksum]] = {}
        """By their numbers, what this node's copies hold, until the run has decided on them."""
        self._changed = set(self._moving)
        """The tensors that have ever changed."""
        self._looked_at = -math.inf, 0.0
        """The round and the run's progress when this node last looked for changes."""
        self._flushed_at = 0
        self._scan_at = -math.inf
        self._awaited: _Look | None = None
        self._with_nan = set[str]()
        """The tensors that had a NaN when this node last copied them."""
        self._spoiled = set[str]()
        """The tensors that have had a NaN ever since the weights had one."""
        self._undone = 0
        """The newest version when ``recover`` last replaced the model's state."""
        self.keeps_own = False
        """Whether ``settle`` leaves the model's state alone, since the run's is out of date."""
        self._is_unsent = False
        """Whether no snapshot has followed the last copy."""
        self._agreed: dict[str, Checksum] = {}
        """Each tensor's value when it was last equal to the run's."""
        if not self._queue.is_local:
            self.settle()
            self._agreed = dict(parameters.checksums())

    # From the model to the run

    def note_snapshot(self, taken: Taken) -> Fields:
        """Copy the changed state too, if that is due. The background half adds the offer."""
        self._offer_if_due(is_flushing=taken.is_flushing)
        self._is_unsent = False
        return {}

    def needs_snapshot(self, _sent: AbstractSet[int]) -> bool:
        """Copy the changed state, and return whether a flush needs another snapshot to offer it."""
        self._offer_if_due(is_flushing=True)
        # An ordinary snapshot does not wait for the upload of a large state.
        is_in_flight = self._shared_state.publishing > self._shared_state.rounds_seen
        return self._is_unsent or (self.has_open_offer and not is_in_flight)

    def _offer_if_due(self, *, is_flushing: bool) -> None:
        """Copy what has changed, and queue it for upload, unless that is another node's job."""
        shared_state = self._shared_state
        step = shared_state.counts.step
        if self._queue.is_local or shared_state.stands_by:
            return
        if not (step > self._flushed_at if is_flushing else self._is_due()):
            return
        look = None if is_flushing else self._awaited
        look = look or self._look(is_thorough=is_flushing or self._now() >= self._scan_at)
        if not (is_flushing or all(own.is_ready for own in look.checksums.values())):
            self._awaited = look
            return
        self._awaited = None
        self._flushed_at = step if is_flushing else self._flushed_at
        self._looked_at = shared_state.rounds_seen, self._job.progress() or 0.0
        changes = self._changes(look)
        newest_offer = self._offers.get(max(self._offers, default=0))
        if changes == newest_offer or not changes.keys() - self._kept_up_by_source():
            return
        copied = {name: look.copies[name]() for name in changes if name in look.copies}
        others = self._parameters.read_state([name for name in changes if name not in copied])
        arrays = self._unspoiled({**copied, **others}, is_last=is_flushing)
        if arrays:
            # A slow source may be uploading the next number, and would win a tie.
            takes_over = self._outpaces_source() and arrays.keys() >= set(self._moving)
            number = self._newest() + (2 if takes_over else 1)
            self._offers[number] = {name: changes[name] for name in arrays}
            self._is_unsent = True
            self._queue.copies.append(StateCopy(number, self._held, arrays))
            shared_state.wake()

    def _unspoiled(self, arrays: State, *, is_last: bool) -> State:
        """Leave out the tensors that a diverged step has spoiled, as they would spoil all nodes.

        A NaN may also mark an unused entry. It is taken for that if the tensor has other values
        too, and training has gone on with finite weights since the previous copy.
        """
        seen_before = self._with_nan
        self._with_nan = {name for name, array in arrays.items() if has_nan(array)}
        self._spoiled &= self._with_nan
        is_healthy = bool(self._with_nan) and not self._parameters.not_finite()
        marked = {
            name
            for name in self._with_nan - self._spoiled
            if is_healthy and (is_last or name in seen_before) and not is_all_nan(arrays[name])
        }
        left_out = self._with_nan - marked
        if left_out:
            names = shown_names(sorted(left_out))
            logger.info("%s has a NaN, so the run keeps its earlier value for now", names)
        return {name: array for name, array in arrays.items() if name not in left_out}

    def note_changed(self, names: Collection[str]) -> None:
        """Share these tensors from now on, even if a look at the whole state leaves them out."""
        self._changed.update(names)

    def look_again(self) -> None:
        """Let the next flush look for changes even without a step, since the script has run."""
        self._flushed_at = 0

    def _is_due(self) -> bool:
        """A large state waits for several sync intervals, but not until the job is nearly over."""
        round_number, progress = self._looked_at
        rounds = self._shared_state.rounds_seen - round_number
        is_halfway = (self._job.progress() or 0.0) > (1 + progress) / 2
        return rounds >= (self._fragments if is_halfway else self._rounds()) and self._is_decided()

    def _is_decided(self) -> bool:
        """Whether no offer of this node is open. It need not wait to load one that has won."""
        states = filter(None, (StateRound.of(record).state for record in self._job.records[-1:]))
        won = (state.number for state in states if state.learner == self._name)
        return max(self._offers, default=0) <= max(won, default=0)

    @property
    def has_open_offer(self) -> bool:
        """Whether this node has a copy that is newer than any that a round has accepted."""
        states = filter(None, (StateRound.of(record).state for record in self._job.records[-1:]))
        accepted = max((state.number for state in states), default=0)
        return max(self._offers, default=0) > max(accepted, self._undone)

    def _rounds(self) -> int:
        """The rounds from one upload to the next."""
        nbytes = self._held.record.payload.size if self._held else 1
        return self._fragments * math.ceil(nbytes / self._bytes_per_interval)

    def _look(self, *, is_thorough: bool) -> _Look:
        """Begin to read the tensors that have changed before or, if it ``is_thorough``, all."""
        began = self._now()
        copies = self._parameters.read_ahead(
            self._changed
        )  # first: it arrives before the checksums
        checksums = dict(self._parameters.checksums()) if is_thorough else {}
        if rest := self._changed - checksums.keys():
            checksums |= self._parameters.checksums(rest)
        if is_thorough:
            self._scan_at = began + (self._now() - began) / SCAN_SHARE
        return _Look(checksums, dict(self._agreed), copies)

    def _changes(self, look: _Look) -> dict[str, Checksum]:
        """Return the tensors that differ from the run's. A cast or a new layer is no training."""
        changes: dict[str, Checksum] = {}
        for name, own in look.checksums.items():
            agreed = look.agreed.get(name)
            is_comparable = agreed is not None and agreed.dtype in (own.dtype, "")
            if name in self._changed or name.startswith(OUTSIDE) or is_comparable:
                changes |= {name: own} if own != agreed and own.dtype else {}
            else:
                self._agreed[name] = own
        if changes and not self._changed:
            logger.info(
                "training changes %s, which the run therefore copies from one node to the others. "
                "To keep such state on each node, pass %s",
                shown_names(sorted(changes)),
                as_user_writes('buffers="local"'),
            )
        self._changed.update(changes)
        return changes

    def _kept_up_by_source(self) -> Collection[str]:
        """The tensors that another node is about to upload again."""
        shared_state = self._shared_state
        source = self._held.record.learner if self._held else self._name
        parts = (record.part_of(source) for record in self._job.records[-self._fragments :])
        trains = source in self._job.present and any(part and part.merged_share for part in parts)
        is_recent = shared_state.rounds_seen <= self._held_since + PATIENCE * self._rounds()
        is_good = trains and is_recent and not (self._is_outdated() or self._outpaces_source())
        return self._moving if source != self._name and is_good else ()

    def _outpaces_source(self) -> bool:
        """Whether the recent rounds have many more steps of this node than of the source.

        A moving average or a teacher gets only the updates of the source's steps.
        """
        if self._held is None:
            return False

        def steps_of(learner: str) -> int:
            parts = (record.part_of(learner) for record in self._job.records)
            return sum(part.merged_steps for part in parts if part)

        return steps_of(self._name) > FASTER * steps_of(self._held.record.learner)

    def _is_outdated(self) -> bool:
        """Whether the mailbox has refused a copy that is newer than the run's version."""
        return any(StateRound.of(record).lacks_state for record in self._job.records[-1:])

    def is_lacking(self, *, is_finished: bool) -> bool:
        """Whether the run's version is out of date for good, or lacks a copy of this node."""
        if self._queue.is_local:
            return False
        return self._is_outdated() and (is_finished or self.has_open_offer)

    def whole(self) -> State:
        """Copy all of the model's state that training has changed, on any node."""
        if self._queue.is_local:
            return {}
        self._changes(self._look(is_thorough=True))
        present = self._parameters.checksums(self._changed)
        return self._parameters.read_state([name for name, own in present.items() if own.dtype])

    # Checkpoints

    def unshared(self) -> tuple[int, State]:
        """Return the newest version that this node knows of, and a copy of what it has changed."""
        if self._queue.is_local:
            return 0, {}
        return self._newest(), self._parameters.read_state(
            self._changes(self._look(is_thorough=True))
        )

    def resume(self, version: int, arrays: State) -> None:
        """Load a result of ``unshared`` on top of the run's state, unless the run's is newer."""
        self.settle()
        if arrays and version >= self._newest():
            self._parameters.write_state(arrays)
            self._changed.update(arrays)

    def _newest(self) -> int:
        return max([self._held.record.number if self._held else 0, *self._offers])

    # From the run to the model

    def has_news(self) -> bool:
        """Whether the run has a version that the model lacks."""
        return self._queue.newest is not self._held

    @property
    def names(self) -> Collection[str]:
        """The tensors that the model has from the run."""
        return self._held.digests.keys() if self._held else ()

    def take_news(self) -> None:
        """Load what the run's newest version has changed, unless it is this node's own copy."""
        new = self._queue.newest
        if new is None or new is self._held:
            return
        before = self._held.digests if self._held else {}
        moved = {name for name, digest in new.digests.items() if before.get(name) != digest}
        own = self._offers.get(new.record.number, {}) if new.record.learner == self._name else {}
        self._agreed |= own
        self._agreed |= dict.fromkeys(before.keys() - new.digests.keys(), UNKNOWN)  # offer it again
        if others := moved - own.keys():
            # A cache of another length, or for another batch size, would not fit the node's loop.
            slots = new.payload.slots
            present = self._parameters.checksums(others).items()
            self._write(new, {name for name, one in present if one.shape == slots[name].shape})
        self._changed |= moved
        self._moving = moved
        self._offers = {
            key: offer for key, offer in self._offers.items() if key > new.record.number
        }
        self._held_since = self._shared_state.rounds_seen
        self._held = new

    def settle(self) -> None:
        """Load all of the run's newest version."""
        self._awaited = None
        if self._held is not None and not self.keeps_own:
            self._write(self._held, self._held.digests)

    def recover(self) -> None:
        """After the weights had a NaN, load the run's version. Never share what stays spoiled."""
        self.settle()
        self._undone, arrays = self.unshared()
        self._spoiled = {name for name, array in arrays.items() if has_nan(array)}

    def _write(self, stored: StoredState, names: Container[str]) -> None:
        self.adopt({name: array for name, array in stored.arrays().items() if name in names})

    def adopt(self, arrays: State) -> None:
        """Load values that the run holds. They do not count as changes of this node."""
        self._parameters.write_state(arrays)
        self._agreed |= self._parameters.checksums(set(arrays))

    def release(self) -> None:
        """Release the payload."""
        self._held = None
