"""What a run of ``DiLoCo.auto`` chooses when it is created: its formats and its fragments."""

import math
from dataclasses import replace
from typing import Any

from gradientmail.algorithm.diloco import DiLoCo, shortest_period
from gradientmail.schema import Schema

ROUNDED_FROM = 16 * 2**20
"""From this many bytes of parameters on, deltas have 4 bits and commits are thin."""
THIN: dict[str, Any] = {"delta_dtype": "F4", "commit_dtype": "F4", "full_every": 32}
IN_FLIGHT = 3
"""Such a run keeps its links busy: a delta goes up, the one before is merged, a commit goes up."""
MOST_FRAGMENTS = 24
"""A model has ``√MiB / 2`` fragments, from 8 up to so many. More of them need less memory and make
commits less late, but each round takes its polls."""


def for_schema(options: DiLoCo, schema: Schema) -> DiLoCo:
    """The options of a new run of a model."""
    return for_size(options, nbytes=sum(spec.nbytes for spec in schema), tensors=len(schema))


def for_size(options: DiLoCo, *, nbytes: float, tensors: int) -> DiLoCo:
    """``options`` with at most the period left open. A plain ``DiLoCo`` leaves nothing open."""
    if not (free := options.automatic):
        return options
    chosen: dict[str, Any] = {}
    period, fragments, in_flight = options.sync_every, options.fragments, options.in_flight
    may_lengthen = "sync_every" in free
    if nbytes >= ROUNDED_FROM:
        chosen = {name: getattr(options, name) or THIN[name] for name in THIN if name in free}
        if not chosen.get("commit_dtype", options.commit_dtype):
            chosen["full_every"] = None
        if "in_flight" in free and options.adaptive:
            in_flight = IN_FLIGHT
    if "fragments" in free:
        wanted = min(math.ceil(math.sqrt(nbytes / 2**20) / 2), MOST_FRAGMENTS)
        fragments = min(max(fragments, wanted if may_lengthen else min(wanted, period)), tensors)
    return replace(
        options,
        sync_every=max(period, fragments),
        fragments=fragments,
        in_flight=min(in_flight, fragments),
        automatic=() if shortest_period(options) else ("sync_every",),
        **chosen,
    )
