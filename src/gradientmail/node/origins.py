"""Finds the parameters from which a learner's unmerged steps count, so that it can carry them.

A learner with ``carry`` writes ``Θ + carry·(θ − origin)``. For the default of one half, that is the
mean of θ and the *mirror image* ``2Θ − origin``. The background computes the image in the
snapshot's own buffer. ``step`` then makes one pass instead of two, and a device gets one copy.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from gradientmail.backend.base import Array, Parameters
from gradientmail.context import Context
from gradientmail.exchange.records import RoundRecord
from gradientmail.handoff import MIRRORED_CARRY, Origin, Outgoing, Version
from gradientmail.run import arrays_over


@dataclass(frozen=True, slots=True)
class _Kept:
    """An uploaded snapshot."""

    sent: Outgoing
    mirrored_in: Version | None = None
    """If set, the snapshot's buffer holds its mirror image in this commit."""


class Origins:
    """Keeps each uploaded snapshot until its commit arrives. Used on the loop's thread."""

    def __init__(
        self, node: Context, parameters: Parameters, anchors: Sequence[Version], carry: float
    ) -> None:
        """The learner owns ``anchors`` and keeps it current. With ``carry=0`` nothing is kept."""
        self._node = node
        self._parameters = parameters
        self._anchors = anchors
        self._carry = carry
        self._kept: dict[int, _Kept] = {}
        """By fragment, this learner's newest snapshot."""

    def keep(self, outgoing: Outgoing) -> None:
        """Keep a snapshot that a commit may merge."""
        if self._carry:
            self._kept[outgoing.fragment] = _Kept(outgoing)

    def release_used(self) -> None:
        """Release the snapshots whose anchor the learner has replaced."""
        for fragment, kept in tuple(self._kept.items()):  # a copy: ``stage`` changes entries
            if self._anchors and kept.sent.anchor is not self._anchors[fragment]:
                self._kept.pop(fragment, None)

    def clear(self) -> None:
        """Release all snapshots and anchors."""
        self._kept.clear()
        self._anchors = ()

    def stage(self, record: RoundRecord, version: Version) -> Origin | None:
        """The staged origin for a commit. Runs on the worker thread for tensors.

        Returns None, which drops the unmerged steps, in two cases. If a commit since the anchor may
        hold a snapshot that this node no longer has, steps could count twice. If the warmup has
        shortened the round, dropping the steps trains better (docs/quality.md).
        """
        steps = max((one.steps for one in record.participants), default=0)
        if not self._carry or self._node.run.schedule.is_short(record.round, steps):
            return None
        p, history = record.fragment, self._node.watch.progress.history
        anchor, kept = self._anchors[p], self._kept.get(p)
        fragments = len(self._node.run.fragments)
        for number in range(anchor.number * fragments + p, record.round + 1, fragments):
            commit = record if number == record.round else history.get(number)
            if commit is None:
                return None
            learner = self._node.learner
            mine = next((one for one in commit.participants if one.learner == learner), None)
            if mine is None:
                continue
            if kept is None or kept.sent.anchor is not anchor:
                return None
            if (kept.sent.round, kept.sent.local_step) != (number, mine.local_step):
                return None
            return self._of_snapshot(kept, version, mine.steps, mine.tokens)
        return Origin(anchor, self._parameters.stage(anchor.arrays), steps=0, tokens=0)

    def _of_snapshot(self, kept: _Kept, version: Version, steps: int, tokens: int) -> Origin:
        """Stage a merged snapshot, as its mirror image in ``version`` if possible."""
        sent, stage = kept.sent, self._parameters.stage
        if kept.mirrored_in is not None:  # the learner has paused, and a newer commit has come
            return Origin(sent.anchor, stage(self._restored(sent, kept.mirrored_in)), steps, tokens)
        arrays = sent.blank.arrays
        if self._carry != MIRRORED_CARRY or not self._parameters.can_mirror(arrays):
            return Origin(sent.anchor, stage(arrays), steps, tokens)
        self._kept.pop(sent.fragment, None)  # an error could leave half of it overwritten
        self._parameters.mirror(arrays, version.arrays, arrays)
        self._kept.setdefault(sent.fragment, _Kept(sent, version))
        restore = partial(self._restored, sent, version)
        return Origin(sent.anchor, stage(arrays), steps, tokens, restore)

    def _restored(self, sent: Outgoing, mirrored_in: Version) -> Mapping[str, Array]:
        """The snapshot itself, in a new buffer: the learner may be reading the mirror image."""
        node = self._node
        theta = node.run.fragments[sent.fragment].theta
        arrays = arrays_over(node.backend, theta.blank(node.exchange.take), theta)
        self._parameters.mirror(sent.blank.arrays, mirrored_in.arrays, arrays)
        return arrays
