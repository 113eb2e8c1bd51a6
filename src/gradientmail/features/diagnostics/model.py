"""Reports models whose buffers are rounded, or that stand still or move too far."""

from collections.abc import Container, Iterator

from gradientmail.algorithm.fields import ModelManifest
from gradientmail.algorithm.run import ConfiguredRun
from gradientmail.core.algorithm.precision import QUANTIZED
from gradientmail.core.syncer.facts import DeltaSent, Fact, RoundRead
from gradientmail.events import (
    BuffersQuantized,
    DeltaTooLong,
    Event,
    ParametersStandStill,
)
from gradientmail.events.reporting import is_due
from gradientmail.features.clipping.fields import ClippedParticipant, ClippedRound
from gradientmail.upgrade.statistics import missing_statistics

ALIKE = 3
"""Unchanged deltas are reported after this many in a row, then twice as many."""


def model_warnings(run: ConfiguredRun, state: Container[str]) -> Iterator[Event]:
    """The reasons why a model with the run's weights and ``state`` may compute something else."""
    yield from missing_statistics(ModelManifest.of(run.manifest).untrained, state)
    rounded = run.averaged - run.exact
    if rounded and {run.algorithm.delta_dtype, run.algorithm.commit_dtype} & set(QUANTIZED):
        yield BuffersQuantized(buffers=tuple(sorted(rounded)))


class Movement:
    """Warns if a node's pseudo-gradients (deltas) never change, as when its model is not trained.

    Any change resets the count, so a model is not reported if only some fragments stand still.
    """

    def __init__(self, fragments: int) -> None:
        self._fragments = fragments
        self._hashes: dict[int, str] = {}
        self._unchanged = 0
        self._last_snapshot: tuple[int, int] | None = None

    def observe(self, fact: Fact) -> Iterator[Event]:
        """Yield the warning if ``fact`` makes it due."""
        if not isinstance(fact, DeltaSent):
            return
        record = fact.record
        if self._last_snapshot == (record.round, record.local_step):  # the upload was retried
            return
        self._last_snapshot = record.round, record.local_step
        fragment = fact.record.round % self._fragments
        is_same = self._hashes.get(fragment) == record.payload.sha256
        self._hashes[fragment] = record.payload.sha256
        if is_same and record.steps and not fact.length:
            self._unchanged += 1
        else:
            self._unchanged = 0
        if is_due(self._unchanged, max(self._fragments, ALIKE)):
            yield ParametersStandStill(learner=record.learner, rounds=self._unchanged)


class Outliers:
    """Warns once of each node whose pseudo-gradients outlier clipping finds too large."""

    def __init__(self) -> None:
        self._named: set[str] = set()

    def observe(self, fact: Fact) -> Iterator[Event]:
        """Yield the warnings that ``fact`` makes due."""
        if not isinstance(fact, RoundRead):
            return
        for part in map(ClippedParticipant.of, fact.record.participants):
            if is_outlier(ClippedRound.of(fact.record), part) and part.learner not in self._named:
                self._named.add(part.learner)
                yield DeltaTooLong(
                    round=fact.record.round,
                    learner=part.learner,
                    length=part.length or 0.0,
                    scale=part.scale,
                )


FRESH_STEPS = 400
"""A learner's optimizer counts as fresh for this many steps."""
FRESH_RATIO = 20.0
"""A fresh Adam may move some tensors this many times as far as an old one."""


def is_outlier(record: ClippedRound, part: ClippedParticipant) -> bool:
    """Whether the user should hear of a long delta: not of the first, nor a fresh optimizer's."""
    is_new = part.local_step <= min(FRESH_STEPS, record.step / 2)
    if is_new and record.usual and (part.length or 0.0) <= FRESH_RATIO * record.usual.length:
        return False
    if part.direction:
        return part.direction.cosine is not None  # the first long delta has no cosine
    return part.scale < 1
