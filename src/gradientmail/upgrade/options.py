"""Reads the options of ``DiLoCo`` as releases up to 0.10.0 have stored and pickled them."""

from collections.abc import Mapping, Sequence
from typing import Any

PICKLED = (
    "sync_every",
    "fragments",
    "in_flight",
    "overlap_steps",
    "mixing",
    "quorum_size",
    "outer_lr",
    "outer_momentum",
    "merge",
    "partition",
    "global_batch_size",
    "delta_dtype",
    "commit_dtype",
    "flush_on_close",
    "momentum_warmup",
    "sync_warmup",
    "weights",
    "keep_every",
    "full_every",
    "guard",
    "total_samples",
    "adaptive",
    "automatic",
    "cut_tensors",
    "rate_factor",
    "fine_tuning",
    "best_metric",
    "best_mode",
    "recipes",
    "raises_rate",
)
"""A pickle lists the values of these fields in order, as far as its release had them."""
UNLISTED = {
    "cut_tensors": None,
    "rate_factor": None,
    "fine_tuning": None,
    "best_metric": None,
    "best_mode": "min",
    "raises_rate": None,
}
"""The list ``automatic`` never names these options. They were left open if they have this value."""
WARMUPS = {"outer_momentum": "momentum_warmup", "sync_every": "sync_warmup"}


def pickled_options(state: Sequence[Any] | Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the fields of a pickled ``DiLoCo`` by name."""
    if isinstance(state, Mapping):
        return state
    return _with_automatic(dict(zip(PICKLED, state, strict=False)))


def stored_options(stored: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a manifest's ``algorithm``, or a result of ``DiLoCo.to_json``, in today's form.

    The published form stays as it is. A value that makes no sense is left for the caller to refuse.
    """
    if "format" in stored:
        return stored
    options = dict(stored)
    for name, warmup in WARMUPS.items():  # {"limit": 0.9, "warmup": 60, "needs": "version …"}
        if isinstance(value := options.get(name), Mapping):
            options[name] = value.get("limit")
            options[warmup] = value.get("warmup")
    for name in ("delta_dtype", "commit_dtype"):  # {"parameters": "F4", "buffers": "F32"}
        if isinstance(value := options.get(name), Mapping) and value.get("buffers") == "F32":
            options[name] = value.get("parameters", value)
            options["exact_buffers"] = True
    rules = options.pop("rules") if options.get("rules") in (2, 3) else None
    if rules is None and options != stored and options.get("momentum_warmup"):
        options.setdefault("keep_every", 0)  # before 0.2.0, a run kept no older models
    if rules == 3:
        options.setdefault("automatic", [])
    return _with_automatic(options)


def _with_automatic(options: dict[str, Any]) -> dict[str, Any]:
    """Replace ``recipes``, and let ``automatic`` name all that is left open."""
    if options.pop("recipes", None) is False:
        options["raises_rate"] = options.get("raises_rate") or False
    listed = options.get("automatic")
    if not isinstance(listed, (list, tuple)):
        return options
    is_request = "automatic" in listed
    automatic = _open_in_request(options) if is_request else _open_in_run(options)
    return options | {"automatic": tuple(automatic)}


def _open_in_request(options: Mapping[str, Any]) -> list[str]:
    """Name what a user has left open in options that no run has resolved yet."""
    listed = [name for name in options["automatic"] if name != "automatic"]
    return listed + [name for name, usual in UNLISTED.items() if options.get(name, usual) == usual]


def _open_in_run(options: Mapping[str, Any]) -> list[str]:
    """Name the options that a run of ``DiLoCo.auto`` still chose. Only their values told that."""
    automatic = list[str]()
    fragments = options.get("fragments")
    usual_period = max(16, fragments) if isinstance(fragments, int) else None
    if "sync_every" in options["automatic"] and options.get("sync_every") == usual_period:
        automatic.append("sync_every")
    if options.get("outer_lr") == 0.7:
        automatic.append("outer_lr")
    return automatic
