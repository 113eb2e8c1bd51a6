"""The options that ``DiLoCo.auto`` chooses for a new run: its dtypes, fragments and merge rule."""

import math
from collections.abc import Container
from dataclasses import replace
from typing import Any, Literal

from gradientmail.algorithm.cutting import needs_cut
from gradientmail.algorithm.diloco import DiLoCo, shortest_period
from gradientmail.algorithm.merge_rules import Rda, Spectral, Sum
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
OUTER_OPTIONS = frozenset({"outer_lr", "outer_momentum", "momentum_warmup", "mixing", "weights"})
"""A user who sets one of these has tuned it for an average, so the run chooses neither ``Sum`` nor
a measured gain."""
SGD_FINE_TUNING: dict[str, Any] = {"outer_momentum": 0.5, "momentum_warmup": 10}
"""With the usual outer momentum, a long job would move much further than on one machine."""

type OptimizerKind = Literal["high_rate_sgd", "ordinary"]
"""Whether an optimizer may diverge if its learning rate is raised. Adam's steps stay bounded."""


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
    chooses_merge = "merge" in automatic and options.merge == Spectral()
    is_untuned = is_shared and chooses_merge and OUTER_OPTIONS.issubset(automatic)
    if is_untuned and optimizer and options.rate_factor in (None, MEASURED):
        if not is_fine_tuning:
            return replace(options, rate_factor=MEASURED)
        if optimizer == "high_rate_sgd":
            return replace(options, rate_factor=MEASURED, **SGD_FINE_TUNING)
    if not is_fine_tuning:
        return options
    if is_shared and options.rate_factor is None:
        options = replace(options, rate_factor=SQRT)
    if not chooses_merge:
        return options
    return replace(options, merge=Sum() if is_untuned and options.rate_factor == SQRT else Rda())
