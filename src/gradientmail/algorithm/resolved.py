"""Reads the options that a run has stored, and checks a joining node's options against them."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from gradientmail.algorithm import option_codec
from gradientmail.algorithm.auto import suits_recipe
from gradientmail.algorithm.diloco import DiLoCo, with_warmups
from gradientmail.algorithm.merge_rules import MergeRule, Rda, Spectral, Sum
from gradientmail.algorithm.option_codec import Generation
from gradientmail.algorithm.recipes.base import Recipe
from gradientmail.algorithm.recipes.classic import Classic
from gradientmail.algorithm.recipes.fine_tuning import FineTuning
from gradientmail.algorithm.recipes.pretraining import Pretraining
from gradientmail.algorithm.rules import Rules, rules_of
from gradientmail.events import JobCaution
from gradientmail.events.process import announce_in_process
from gradientmail.utils.schema import Schema


@dataclass(frozen=True, slots=True)
class ResolvedOptions:
    """An existing run's options with every default filled in, whichever release has stored them."""

    options: DiLoCo
    """Every option has the run's value, also the warmups and what ``DiLoCo.auto`` left open."""
    rules: Rules
    recipe: Recipe
    exact_buffers: bool
    """Whether the changes of averaged buffers stay in F32, whatever the run's dtypes."""

    def conflicts(self, passed: DiLoCo, schema: Schema, *, has_frozen: bool) -> list[str]:
        """Return a line for each option that a joining node has ``passed`` against the run's.

        A program may give one node no options, and another one what that meant when the program was
        written. Such options do not conflict: the node adopts the run's.
        """
        run = self.options
        tensors = len(schema)
        if run.adaptive and _is_former_default(passed, tensors):
            return []
        if run.fragments == tensors:  # asking for more also gives one fragment per tensor
            passed = _limit_fragments(passed, tensors)
        if self.rules.records_norms and run.momentum_warmup and run.flush_on_close:
            passed = replace(passed, flush_on_close=True)
        if (
            run.automatic is not None
            and "merge" not in (passed.automatic or ())
            and passed.merge != run.merge
            and passed.merge in _former_merges(run.merge, schema, has_frozen=has_frozen)
            and not replace(passed, merge=run.merge).differences(run)
        ):
            detail = f"this node passes merge={passed.merge!r}, but uses the run's {run.merge!r}"
            advice = "Leave the option out"
            announce_in_process(JobCaution(subject="merge", detail=detail, advice=advice))
            return []
        return passed.differences(run)


def resolve(stored: Mapping[str, Any]) -> ResolvedOptions:
    """Read a manifest's ``algorithm``. Raises ``ValueError`` if this version cannot follow it."""
    options = with_warmups(DiLoCo.from_json(stored, strict=True))
    generation = option_codec.generation_of(stored)
    return ResolvedOptions(
        options=options,
        rules=rules_of(options, generation),
        recipe=recipe_of(options, generation),
        exact_buffers=option_codec.has_exact_buffers(stored),
    )


def recipe_of(options: DiLoCo, generation: Generation) -> Recipe:
    """Return the recipe of a run with these options. A fork may have changed any of them."""
    if not (options.recipes and suits_recipe(options)):
        return Classic(options, generation)
    return FineTuning(options) if isinstance(options.merge, Sum) else Pretraining(options)


def _limit_fragments(options: DiLoCo, most: int) -> DiLoCo:
    if options.fragments <= most:
        return options
    return replace(options, fragments=most, in_flight=min(options.in_flight, most))


def _is_former_default(passed: DiLoCo, tensors: int) -> bool:
    """Whether ``passed`` agrees with what a run without options had before ``DiLoCo.auto``."""
    if passed.automatic is not None:
        return False
    former = DiLoCo(sync_warmup=10, flush_on_close=passed.flush_on_close)
    return not _limit_fragments(passed, tensors).differences(_limit_fragments(former, tensors))


def _former_merges(merge: MergeRule, schema: Schema, *, has_frozen: bool) -> tuple[MergeRule, ...]:
    """Return the merges that an earlier version may have chosen in place of this one.

    Version 0.7.0 chose ``Rda`` where a run now has ``Sum``.
    Versions 0.5.0 and 0.6.0 chose ``Spectral``. Version 0.4.0 chose ``Rda`` for 16-bit models and
    for adapters, which it knew by their narrow matrices or by a larger frozen base. A manifest
    tells whether there are frozen tensors, but not their size.
    """
    if merge == Sum():
        return (Rda(), Spectral())
    if merge not in (Rda(), Spectral()):
        return ()
    elements = sum(spec.count for spec in schema)
    is_16_bit = sum(spec.nbytes for spec in schema) < 3 * elements
    matrices = (spec for spec in schema if len(spec.shape) == 2)
    narrow = sum(spec.count for spec in matrices if max(spec.shape) >= 8 * min(spec.shape))
    if is_16_bit or narrow > 0.9 * elements or has_frozen:
        return (Rda(), Spectral())
    return (Spectral(),)
