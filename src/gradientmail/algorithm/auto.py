"""The options that ``DiLoCo.auto`` chooses for a new run: its dtypes, fragments and merge rule."""

import math
from collections.abc import Container
from dataclasses import replace
from typing import Any

from gradientmail.algorithm.cutting import needs_cut
from gradientmail.algorithm.diloco import DiLoCo, shortest_period
from gradientmail.algorithm.merge_rules import Rda, Spectral, Sum
from gradientmail.algorithm.partition import ByBytes
from gradientmail.algorithm.rate_factor import SQRT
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
"""A user who sets one of these has tuned it for an average, so the run does not choose ``Sum``."""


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


def for_job(options: DiLoCo, *, is_fine_tuning: bool, shares_steps: bool) -> DiLoCo:
    """Return the options of a new run, fitted to its kind of job. ``for_schema`` follows.

    A fine-tuning job's learning rate is usually far below the best one, so its result depends on
    how far the weights move. Nodes that share its steps must move as far as one machine, and no
    further. A new model's rate is near the best, and gains from momentum and a flat spectrum.
    """
    options = replace(options, fine_tuning=None)  # the run stores only what follows from it
    automatic = options.automatic
    if automatic is None or not is_fine_tuning:
        return options
    is_shared = shares_steps and options.total_samples is not None
    if is_shared and options.rate_factor is None:
        options = replace(options, rate_factor=SQRT)
    if "merge" not in automatic or options.merge != Spectral():
        return options
    is_untuned = options.rate_factor == SQRT and OUTER_OPTIONS.issubset(automatic)
    return replace(options, merge=Sum() if is_shared and is_untuned else Rda())
