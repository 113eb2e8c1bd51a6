"""A run's recipe, applied to the facts of a round. The aggregator and ``verify`` share this."""

import math
from collections.abc import Iterable, Mapping, Sequence

from gradientmail.algorithm.auto import suits_recipe
from gradientmail.algorithm.diloco import DiLoCo, is_published
from gradientmail.algorithm.fields import ModelManifest
from gradientmail.algorithm.merge_rules import Sum
from gradientmail.algorithm.merging.rate_factor import MEASURED
from gradientmail.algorithm.merging.scaled import ScaledDelta, ScaledMerge, root_mean_square
from gradientmail.algorithm.run import ConfiguredRun, has_slices
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.operations import sum_of_squares
from gradientmail.arithmetic.stored import Stored
from gradientmail.core.algorithm.merge import contribution_weight
from gradientmail.core.algorithm.merge_rules import Rda, WeightedMean
from gradientmail.core.algorithm.outer import FragmentState, OuterStep
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.run import Fragment
from gradientmail.features.job.fields import JobParticipant
from gradientmail.features.recipes.base import FEWEST_MEASURED, Choice, Norms, Recipe, Round
from gradientmail.features.recipes.classic import Classic
from gradientmail.features.recipes.fields import RecipeParticipant, RecipeRound
from gradientmail.features.recipes.fine_tuning import FineTuning
from gradientmail.features.recipes.pretraining import Pretraining
from gradientmail.utils.buffers import Take
from gradientmail.utils.pool import each_tensor
from gradientmail.utils.schema import TensorSpec


class RecipeRun(ConfiguredRun):
    """A run with the recipe that follows from its options."""

    def __init__(self, manifest: ModelManifest) -> None:
        super().__init__(manifest)
        self.recipe = recipe_of(self.algorithm)
        options = self.algorithm
        is_classic = isinstance(self.recipe, Classic)
        self.has_rate_factor = not is_classic or options.rate_factor is not None
        """Whether the nodes' learning rates, or their momentum, may differ from the script's."""
        self.is_plain = (
            is_published(options)
            and isinstance(options.merge, Rda | WeightedMean)
            and options.weights != "samples"
            and not (self.has_rate_factor or options.sync_warmup or self.averaged)
            and not any(map(has_slices, self.fragments))
        )
        """Whether the update rule is exactly the published one, so that no recipe is asked."""
        sizes = [sum(spec.count for spec in fragment.specs) for fragment in self.fragments]
        self.always_parallel = frozenset(
            fragment.index
            for fragment, size in zip(self.fragments, sizes, strict=True)
            if size <= 1 or any(spec.name in self.averaged for spec in fragment.specs)
        )
        """The fragments of one element or with a buffer, whose deltas agree on any data."""
        self.measured_by = tuple(
            index if size >= FEWEST_MEASURED else sizes.index(max(sizes))
            for index, size in enumerate(sizes)
        )
        """For each fragment, the one whose gain it has: itself or, if it is tiny, the largest."""

    def merge(
        self,
        device: Device,
        fragment: Fragment,
        parts: Iterable[tuple[RecipeParticipant, Payload]],
        take: Take,
        round_: Round,
        *,
        theta: Mapping[str, Stored],
    ) -> ScaledMerge:
        """Return the merge of a round, for its aggregator and for ``verify`` alike.

        The ``squares`` of the participants' deltas must be known. ``theta`` is the fragment's
        before the round. Outlier clipping's scale of 0 leaves a delta out. If that leaves none, the
        merge is zero.
        """
        deltas = [
            ScaledDelta(
                tensors=fragment.delta_in(payload),
                squares=payload.squares or {},
                weight=self.weight(
                    participant.tokens,
                    participant.steps,
                    is_paced=JobParticipant.of(participant).is_paced,
                ),
                scale=participant.scale,
                steps=participant.steps,
                tokens=participant.tokens,
                rate_factor=participant.rate_factor,
            )
            for participant, payload in parts
        ]
        merged = [delta for delta in deltas if delta.scale] or deltas
        rule = self.recipe.merge(round_)
        return ScaledMerge(rule, merged, device, take, self.averaged, theta, round_.commits)

    def outer_step(self, round_: Round, momentum: float | None) -> OuterStep:
        """The step of a round's trained tensors, with the ``momentum`` of its record."""
        beta = self.algorithm.momentum_after(round_.commits) if momentum is None else momentum
        return OuterStep(self.recipe.outer_lr(round_), beta, self.algorithm.commit_dtype)

    def momentum(
        self,
        device: Device,
        fragment: Fragment,
        round_: Round,
        old: FragmentState,
        parts: Sequence[RecipeParticipant],
    ) -> float | None:
        """The β for a round's record, given the fragment's state before it."""

        def squares_of(spec: TensorSpec) -> float:
            return sum_of_squares(device, old.outer[f"momentum.{spec.name}"])

        def norms() -> Norms:
            momentum = 0.0
            if old.outer:
                momentum = self.length(fragment, each_tensor(squares_of, self.trained(fragment)))
            merged = [part for part in parts if part.scale]
            total = sum(part.weight for part in merged)
            shares = [part.weight / total for part in merged]
            lengths = [part.scale * (part.length or 0.0) for part in merged]
            mean = root_mean_square if has_slices(fragment) else math.sumprod
            return Norms(momentum, mean(shares, lengths))

        return self.recipe.momentum(round_, norms)

    def weight(self, tokens: int, steps: int, *, is_paced: bool = False) -> float:
        """The weight of a contribution; 0 if it has no samples or no steps.

        Paced data sets weigh the same, since their deltas already have the size of their shares.
        """
        weight = contribution_weight(tokens, steps)
        if weight and is_paced:
            return 1.0
        return float(tokens) if weight and self.algorithm.weights == "samples" else weight


def recipe_of(options: DiLoCo) -> Recipe:
    """Return the update rule of a run with these options. Only a recipe measures a gain."""
    if isinstance(options.merge, Sum):
        return FineTuning(options) if suits_recipe(options) else Classic(options)
    is_measured = options.rate_factor == MEASURED
    return Pretraining(options) if is_measured or suits_recipe(options) else Classic(options)


def facts_of(record: RoundRecord) -> Round:
    """Return the facts in a record that a recipe decides by."""
    record = RecipeRound.of(record)
    merged = [RecipeParticipant.of(part) for part in record.participants if part.merged_share]
    choice = Choice(record.mean, record.alone, record.gain, record.damping)
    return Round(record.version - 1, merged, choice)
