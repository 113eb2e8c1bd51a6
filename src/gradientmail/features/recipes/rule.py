"""Plugs a run's recipe into its rounds: the recipe chooses the merge, η and β, and measures."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import override

from gradientmail.algorithm import rules
from gradientmail.algorithm.merging.buffers import step_of
from gradientmail.arithmetic.chunks import Chunk, each_chunk
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.operations import Combination
from gradientmail.arithmetic.stored import Stored
from gradientmail.core.algorithm.merge import Merge
from gradientmail.core.algorithm.outer import FragmentState, OuterStep, Transition
from gradientmail.core.exchange.records import Fields, Participant
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.features.clipping.rule import Clipping
from gradientmail.features.job.bookkeeping import samples_after
from gradientmail.features.job.fields import JobParticipant
from gradientmail.features.recipes.base import Cosines, Measured, RecentRounds, Round
from gradientmail.features.recipes.fields import RecipeParticipant, RecipeRound, RecipeSnapshot
from gradientmail.features.recipes.run import RecipeRun
from gradientmail.utils.schema import TensorSpec


class RecipeRule(Clipping):
    """One round's arithmetic under the run's recipe, after outlier clipping."""

    def __init__(self, collector: Collector) -> None:
        super().__init__(collector)
        self._run: RecipeRun = RecipeRun.of(collector.context.run)
        self._agreement = _Agreement(self.context.device)

    @override
    async def weigh(self, participants: Sequence[Participant]) -> Sequence[Participant]:
        def weighed(part: Participant) -> Participant:
            snapshot = RecipeSnapshot.of(self.collector.accepted[part.learner])
            weight = self._run.weight(
                part.tokens, part.steps, is_paced=JobParticipant.of(part).is_paced
            )
            return replace(
                RecipeParticipant.of(part), weight=weight, rate_factor=snapshot.rate_factor
            )

        return await super().weigh(list(map(weighed, participants)))

    @override
    def read_history(self) -> None:
        self._history = _history_of(self._run, self.collector)

    @override
    def merge(self, old: FragmentState) -> Merge:
        run = self._run
        collector = self.collector
        device = self.context.device
        parts = list(map(RecipeParticipant.of, collector.participants))
        merged = [part for part in parts if part.scale]
        self._facts = Round(
            collector.base_version, merged, run.recipe.choose(self._history, merged)
        )
        self._beta = run.momentum(device, collector.fragment, self._facts, old, merged)
        self._step = run.outer_step(self._facts, self._beta)
        has_own_gain = collector.fragment.index in run.measured_by
        self._is_measured = run.recipe.measures and has_own_gain and len(merged) > 1
        deltas = ((part, collector.payloads[part.learner]) for part in parts)
        self._merge = run.merge(
            device,
            collector.fragment,
            deltas,
            self.context.memory.take,
            self._facts,
            theta=old.theta,
        )
        return self._merge

    @override
    def outer_step(self, spec: TensorSpec, change: Transition) -> OuterStep:
        if self._is_measured and spec.name not in self._run.averaged:  # the step may overwrite both
            self._agreement.add(change.deltas[spec.name], change.old.momentum(spec.name))
        return step_of(self._step, spec, self._run.averaged)

    @override
    def fields(self, products: Mapping[str, float]) -> Fields:
        measured = Measured(self._history.own.next_gain)
        if (agreement := self._agreement.cosine()) is not None:
            repeats = any(
                RecipeSnapshot.of(each).repeats for each in self.collector.accepted.values()
            )
            cosine = self._merge.trained_cosine(products)
            signal = Cosines(agreement, cosine, self._step.momentum, repeats)
            measured = self._run.recipe.measure(self._facts, self._history.own, signal)
        return {
            **super().fields(products),
            **self._facts.choice._asdict(),
            **measured._asdict(),
            "momentum": self._beta,
        }


def _history_of(run: RecipeRun, collector: Collector) -> RecentRounds:
    """Return what the newest known record of each fragment says about this round's step."""
    records = (collector.context.poller.commit_log.newest(one.index) for one in run.fragments)
    newest = [RecipeRound.of_optional(record) for record in records]
    sources = [newest[index] for index in run.measured_by]
    measured = [Measured(one.next_gain, one.turning) if one else Measured() for one in sources]
    was_alone = all(record.alone for record in newest if record)
    return RecentRounds(
        is_alone=was_alone and len(collector.accepted) == 1,
        is_ending=_is_ending(run, collector),
        own=measured[collector.fragment.index],
        fragments=measured,
    )


def _is_ending(run: RecipeRun, collector: Collector) -> bool:
    """Whether several learners contribute, and the run ends soon or half of them are leaving."""
    snapshots = collector.accepted.values()
    if len(snapshots) < 2:
        return False
    samples = sum(snapshot.tokens for snapshot in snapshots)
    steps = max(snapshot.steps for snapshot in snapshots)
    done = samples_after(collector)
    total = run.algorithm.total_samples
    leaving = [snapshot for snapshot in snapshots if snapshot.final]
    are_leaving = 2 * len(leaving) >= len(snapshots)
    return are_leaving or rules.is_ending(samples, steps, done=done, total=total)


class _Agreement:
    """Measures the cosine between a fragment's merged delta and its momentum, on any threads."""

    def __init__(self, device: Device) -> None:
        self._device = device
        self._sums: list[tuple[float, float, float]] = []
        """For each tensor: the dot product, and the sums of squares of delta and momentum."""

    def add(self, delta: Combination, momentum: Stored | None) -> None:
        """Add a tensor. A merge rule returns its delta as one term, or as none if it is zero."""
        if momentum is None:
            return

        def sums_of(tensor: Stored, chunk: Chunk) -> tuple[float, float, float]:
            x = chunk.read(tensor)
            m = chunk.read(momentum)
            return chunk.dot(m, x), chunk.dot(x, x), chunk.dot(m, m)

        for factor, tensor in delta:
            found = each_chunk(self._device, partial(sums_of, tensor), tensor.size)
            product, squares, momentum_squares = (
                sum(column, 0.0) for column in zip(*found, strict=True)
            )
            self._sums.append((factor * product, factor * factor * squares, momentum_squares))

    def cosine(self) -> float | None:
        """Return the cosine; None if either side is zero or not finite."""
        if not self._sums:
            return None
        columns = zip(*sorted(self._sums), strict=True)
        product, squares, momentum_squares = (sum(column, 0.0) for column in columns)
        norms = math.sqrt(squares * momentum_squares)
        return product / norms if 0 < norms < math.inf else None
