"""The options that ``DiLoCo.auto`` chooses for a new run: its dtypes, fragments and recipe."""

import math
from collections.abc import Container, Mapping
from dataclasses import replace
from typing import Any, Literal

from gradientmail.algorithm.cutting import needs_cut
from gradientmail.algorithm.diloco import OUTER_LR, DiLoCo, shortest_period, with_warmups
from gradientmail.algorithm.merge_rules import Rda, Spectral, Sum
from gradientmail.algorithm.option_codec import DEFAULT_WARMUPS
from gradientmail.algorithm.partition import ByBytes
from gradientmail.algorithm.rate_factor import MEASURED, SQRT
from gradientmail.utils.schema import Schema

ROUNDED_FROM = 16 * 2**20
"""From this many bytes of parameters on, deltas have 4 bits and commits are incremental."""
CUT_FROM = 16 * 2**20
"""From this many bytes of parameters on, large tensors are cut. Below, polls set a round's time."""
THIN: dict[str, Any] = {"delta_dtype": "F4", "commit_dtype": "F4", "full_every": 32}
IN_FLIGHT = 3
"""With this many rounds in flight, incremental commits keep the links busy: a delta goes up, the
one before is merged, and a commit goes up."""
MOST_FRAGMENTS = 24
"""A model has ``√MiB / 2`` fragments, from 8 up to so many. More of them need less memory and make
commits less late, but each round takes its polls."""
OUTER_DEFAULTS: dict[str, Any] = {
    "outer_lr": OUTER_LR,
    "outer_momentum": 0.9,
    "momentum_warmup": DEFAULT_WARMUPS["momentum_warmup"],
    "mixing": 0.0,
    "weights": "samples**2/steps",
}
"""A user who gives one of these another value has tuned it for an average, and gets no recipe."""
SGD_FINE_TUNING: dict[str, Any] = {"outer_momentum": 0.5, "momentum_warmup": 10}
"""With the usual outer momentum, a long job would move much further than on one machine."""
ADVERSARIAL: dict[str, Any] = {"outer_momentum": 0.0, "outer_lr": 1.0}
"""Momentum makes two adversaries circle each other, which is why their script has so little."""

type OptimizerKind = Literal["high_rate_sgd", "sgd", "adversarial", "ordinary"]
"""SGD may diverge if its learning rate is raised, whereas Adam's steps stay bounded. Several
optimizers that all have a short momentum, as in a GAN, are adversarial."""


def for_schema(options: DiLoCo, schema: Schema, buffers: Container[str] = ()) -> DiLoCo:
    """Return the options of a new run of a model with this schema.

    ``cut_tensors`` is set only if a tensor is cut, so that older nodes can join any other run.
    """
    nbytes = sum(spec.nbytes for spec in schema)
    if may_cut(options, nbytes):
        rows = sum(spec.shape[0] if spec.count > 1 else 1 for spec in schema)
        cut = for_size(replace(options, cut_tensors=True), nbytes=nbytes, tensors=rows)
        if needs_cut(schema, cut, buffers):
            return cut
    return for_size(replace(options, cut_tensors=None), nbytes=nbytes, tensors=len(schema))


def may_cut(options: DiLoCo, nbytes: float) -> bool:
    """Whether a new run of a model of this size cuts the tensors that are too large."""
    if options.cut_tensors is None and options.automatic is not None:
        return nbytes >= CUT_FROM and isinstance(options.partition, ByBytes)
    return bool(options.cut_tensors)


def for_size(options: DiLoCo, *, nbytes: float, tensors: int) -> DiLoCo:
    """Choose the automatic options for a model of this size. Only the period may stay open."""
    automatic = options.automatic
    if not automatic:
        return options

    formats: dict[str, Any] = {}
    in_flight = options.in_flight
    if nbytes >= ROUNDED_FROM:
        formats = {name: getattr(options, name) or THIN[name] for name in THIN if name in automatic}
        if not formats.get("commit_dtype", options.commit_dtype):
            formats["full_every"] = None  # an incremental commit needs an update
        if "in_flight" in automatic and options.adaptive:
            in_flight = IN_FLIGHT

    fragments = options.fragments
    if "fragments" in automatic:
        wanted = min(math.ceil(math.sqrt(nbytes / 2**20) / 2), MOST_FRAGMENTS)
        if "sync_every" not in automatic:
            wanted = min(wanted, options.sync_every)  # each fragment needs a step of the period
        fragments = min(max(fragments, wanted), tensors)

    return replace(
        options,
        sync_every=max(options.sync_every, fragments),
        fragments=fragments,
        in_flight=min(in_flight, fragments),
        automatic=() if shortest_period(options) else ("sync_every",),
        **formats,
    )


def for_job(
    options: DiLoCo,
    *,
    is_fine_tuning: bool,
    shares_steps: bool,
    optimizer: OptimizerKind | None = None,
) -> DiLoCo:
    """Return the options of a new run, fitted to its kind of job. ``for_schema`` follows.

    A fine-tuning job's learning rate is usually far below the best one, so its result depends on
    how far the weights move. Nodes that share its steps must move as far as one machine, and no
    further. A new model's rate may be near the best, and so may a high rate of SGD, which diverges
    a little above that. Such a run measures how much further it can move. That needs a shorter
    momentum, and so the ``optimizer``, which is None if the session cannot adjust it.
    """
    options = replace(options, fine_tuning=None)  # the run stores only what follows from it
    automatic = options.automatic
    if automatic is None:
        return options
    is_shared = shares_steps and options.total_samples is not None
    if "merge" in automatic and options.merge != Spectral():  # it was replaced, and so is stated
        automatic = tuple(name for name in automatic if name != "merge")
    is_untuned = is_shared and not _changed(options, OUTER_DEFAULTS)
    may_measure = options.merge == Spectral() and options.rate_factor in (None, MEASURED)
    lower = _lower_momentum(options, optimizer, is_fine_tuning=is_fine_tuning)
    if is_shared and may_measure and lower:
        gentle = replace(options, **{name: lower[name] for name in lower if name in automatic})
        if not _changed(gentle, OUTER_DEFAULTS | lower):
            return _with_recipe(replace(gentle, rate_factor=MEASURED), optimizer)
        is_fine_tuning &= not is_untuned  # the user has stated the momentum of a new model
    if not is_fine_tuning:
        if is_untuned and may_measure and optimizer:
            options = replace(options, rate_factor=MEASURED)
        return _with_recipe(options, optimizer)
    if is_shared and options.rate_factor is None:
        options = replace(options, rate_factor=SQRT)
    if "merge" in automatic:
        sums = is_untuned and options.rate_factor == SQRT
        options = replace(options, merge=Sum() if sums else Rda())
    return _with_recipe(options, optimizer)


def _lower_momentum(
    options: DiLoCo, optimizer: OptimizerKind | None, *, is_fine_tuning: bool
) -> dict[str, Any]:
    """Return the options, if any, with which such a job follows the recipe of a new model."""
    if optimizer == "adversarial" and options.recipes is not False:
        return ADVERSARIAL
    return SGD_FINE_TUNING if is_fine_tuning and optimizer == "high_rate_sgd" else {}


def _with_recipe(options: DiLoCo, optimizer: OptimizerKind | None) -> DiLoCo:
    """Turn ``recipes`` and ``raises_rate`` on where they apply, unless the user has decided."""
    if options.recipes is False or not suits_recipe(options):
        return options
    is_bounded = optimizer in ("ordinary", "adversarial")
    if options.raises_rate is None and options.rate_factor == MEASURED and is_bounded:
        options = replace(options, raises_rate=True)
    return replace(options, recipes=True)


def suits_recipe(options: DiLoCo) -> bool:
    """Whether these are options that one of the two recipes was made for."""
    if options.automatic is None:
        return False
    is_untuned = not _changed(options, OUTER_DEFAULTS)
    if options.merge == Sum():
        return is_untuned and options.rate_factor == SQRT
    if options.merge != Spectral() or options.rate_factor not in (None, 1, MEASURED):
        return False
    lower = (SGD_FINE_TUNING, ADVERSARIAL)
    is_gentle = any(not _changed(options, OUTER_DEFAULTS | values) for values in lower)
    return is_untuned or (is_gentle and options.rate_factor == MEASURED)


def overriding(options: DiLoCo, usual: DiLoCo) -> tuple[str, ...]:
    """Name the options that switch off all or part of the recipe that ``usual`` has.

    Both are results of ``for_job``. The names are those that the user has most likely passed.
    """
    if not usual.recipes or (options.recipes and options.rate_factor == usual.rate_factor):
        return ()
    usual = with_warmups(usual)
    tuned = _changed(options, {name: getattr(usual, name) for name in OUTER_DEFAULTS})
    if tuned:
        return _changed(options, OUTER_DEFAULTS) or tuned
    if options.rate_factor not in (None, usual.rate_factor) and options.merge != Sum():
        return ("rate_factor",)
    return ("merge",) if options.merge != usual.merge else ("recipes",)


def _changed(options: DiLoCo, usual: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the names of the options whose values differ from the ``usual`` ones."""
    options = with_warmups(options)
    return tuple(name for name, value in usual.items() if getattr(options, name) != value)
