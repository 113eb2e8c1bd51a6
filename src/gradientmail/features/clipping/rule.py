"""Plugs outlier clipping into a round, between its collection and its merge."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import override

from gradientmail.algorithm.run import ConfiguredRun, has_slices
from gradientmail.core.exchange.records import Fields, Participant
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.core.syncer.aggregation.update_rule import UpdateRule
from gradientmail.features.clipping import formulas as guard
from gradientmail.features.clipping.fields import ClippedParticipant, Direction, Usual
from gradientmail.features.clipping.guard import FEW, Guard
from gradientmail.utils.schema import TensorSpec
from gradientmail.utils.slices import SliceSpec


class Clipping(UpdateRule):
    """Gives each contribution its norm and its ``scale``, which a subclass's merge applies."""

    def __init__(self, collector: Collector) -> None:
        super().__init__(collector)
        self._run = ConfiguredRun.of(collector.context.run)
        self._fragment = collector.fragment
        self._lengths: dict[str, float] = {}
        self._verdicts: dict[str, tuple[float, Direction]] = {}
        """For each outlier, the factor that clips it, and the direction to record."""
        self._usual: Usual | None = None
        """The fragment's reference delta after this round."""

    @override
    async def weigh(self, participants: Sequence[Participant]) -> Sequence[Participant]:
        for learner, payload in self.collector.payloads.items():
            self._lengths[learner] = self._run.length(self._fragment, payload.squares or {})
        await self._clip()
        return [self._judged(ClippedParticipant.of(part)) for part in participants]

    def _judged(self, part: ClippedParticipant) -> ClippedParticipant:
        scale, direction = self._verdicts.get(part.learner, (1.0, None))
        length = self._lengths[part.learner] if self._run.rules.records_norms else None
        return replace(part, length=length, scale=scale, direction=direction)

    @override
    def fields(self, products: Mapping[str, float]) -> Fields:
        return {"usual": self._usual}

    async def _clip(self) -> None:
        """Find the outliers, and a verdict on each."""
        context = self.context
        run = self._run
        if not run.rules.guard:
            return
        moves = {
            learner: guard.Move(
                self._lengths[learner], snapshot.steps, snapshot.tokens, snapshot.local_step
            )
            for learner, snapshot in self.collector.accepted.items()
        }
        judging = Guard(run, self._fragment, context.poller.commit_log.history.values(), moves)
        has_own_heads = False
        if judging.long:
            periods = judging.periods()
            has_no_yardstick = periods.keys() <= judging.long.keys()
            common = await self._trained_in_common(with_slices=has_no_yardstick)
            has_own_heads = not has_slices(self._fragment) and common != run.trained(self._fragment)
            if has_slices(self._fragment) or has_own_heads:
                judging.confirm(periods, self._moves_in(common, moves))
        # Neither weight decay nor a delta that nothing could be compared with is the usual one.
        self._usual = judging.usual if has_own_heads else judging.next_reference()
        for learner in judging.long:
            delta = self._fragment.delta_in(self.collector.payloads[learner])
            tensors = [delta[spec.name] for spec in run.trained(self._fragment)]
            sketch = await context.offload(
                guard.sketch, context.device, tensors, moves[learner].norm
            )
            self._verdicts[learner] = judging.judge(learner, sketch)

    async def _trained_in_common(self, *, with_slices: bool) -> list[TensorSpec]:
        """Return the tensors that most learners train, and do not merely decay.

        Learners may train unequal parts of a slice. So slices count only ``with_slices``, since a
        whole period is better evidence where one is available.
        """
        context = self.context
        return [
            spec
            for spec in self._run.trained(self._fragment)
            if with_slices or not isinstance(spec, SliceSpec)
            if await context.offload(self._most_train, spec)
        ]

    def _moves_in(
        self, common: list[TensorSpec], moves: Mapping[str, guard.Move]
    ) -> dict[str, guard.Move]:
        """Recompute the norms in ``moves`` over the ``common`` tensors only."""
        if sum(spec.count for spec in common) < FEW:
            return {}
        squares = {
            learner: payload.squares or {} for learner, payload in self.collector.payloads.items()
        }
        return {
            learner: move._replace(norm=math.sqrt(sum(squares[learner][s.name] for s in common)))
            for learner, move in moves.items()
        }

    def _most_train(self, spec: TensorSpec) -> bool:
        """Whether a tensor's median delta exceeds mere weight decay. Runs on a worker thread."""
        context = self.context
        by_length = sorted(
            self.collector.payloads.values(), key=lambda held: (held.squares or {})[spec.name]
        )
        median = by_length[(len(by_length) - 1) // 2]
        delta = self._fragment.delta_in(median)
        theta = self._fragment.theta_in(context.versions.held(self._fragment.index))
        return not guard.is_mere_decay(context.device, delta[spec.name], theta[spec.name])
