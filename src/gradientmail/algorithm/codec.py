"""How a run's manifest, the JSON record that defines it, stores the options of ``DiLoCo``.

A run that uses only the published options is stored as the published implementation stores it. Any
other also has a ``format``, and each further option that is on.
"""

from collections.abc import Collection, Mapping
from dataclasses import asdict
from typing import Any

from gradientmail.algorithm.merge_rules import MERGE_RULES
from gradientmail.core.algorithm.options import CLASSES_BY_OPTION, decode_options
from gradientmail.upgrade.options import stored_options
from gradientmail.utils.formats import FORMAT, check_format

ALL_CHOICES = CLASSES_BY_OPTION | {"merge": MERGE_RULES}

DEFAULT_WARMUPS = {"momentum_warmup": 60, "sync_warmup": 0}
"""The warmups of a new run whose creator has passed none."""

OFF: dict[str, Any] = {
    "momentum_warmup": 0,
    "sync_warmup": 0,
    "weights": "samples**2/steps",
    "keep_every": None,
    "full_every": None,
    "guard": True,
    "total_samples": None,
    "adaptive": False,
    "automatic": None,
    "cut_tensors": None,
    "rate_factor": None,
    "fine_tuning": None,
    "best_metric": None,
    "best_mode": "min",
    "raises_rate": None,
    "exact_buffers": False,
}
"""What the published format lacks, with the value that is not written."""


def encode(options: Mapping[str, Any], *, has_buffers: bool) -> dict[str, Any]:
    """Return a manifest's ``algorithm`` for these options, whose warmups must be numbers."""
    stored = dict(options)
    is_rounded = not {options["delta_dtype"], options["commit_dtype"]} <= {None, "F32"}
    stored["exact_buffers"] = has_buffers and is_rounded
    for name in CLASSES_BY_OPTION:
        stored[name] = {"kind": options[name].kind, **asdict(options[name])}
    if options["automatic"] is not None:
        stored["automatic"] = list(options["automatic"])
    elif not (options["momentum_warmup"] or options["keep_every"]):
        stored["keep_every"] = None  # the published design keeps no older models
    for name, off in OFF.items():
        if stored[name] == off:
            del stored[name]
    return stored | {"format": FORMAT} if stored.keys() & OFF.keys() else stored


def decode(stored: Mapping[str, Any], names: Collection[str]) -> dict[str, Any]:
    """Return the arguments for a ``DiLoCo`` with fields of these ``names``, or ``ValueError``."""
    if not isinstance(stored, Mapping):
        raise ValueError(f"algorithm is not an object of options: {stored!r}")  # noqa: TRY004
    stored = stored_options(stored)
    check_format(stored.get("format", FORMAT))
    row = {name: value for name, value in stored.items() if name not in ("format", "exact_buffers")}
    options = decode_options(row, names, ALL_CHOICES)
    for name, default in DEFAULT_WARMUPS.items():
        # The JSON does not tell whether a default was passed, so it yields to a run's value.
        warmup = options.setdefault(name, 0)
        if type(warmup) is int and warmup == default:
            options[name] = None
    return options


def has_exact_buffers(stored: Mapping[str, Any]) -> bool:
    """Whether a manifest's ``algorithm`` keeps the changes of averaged buffers in F32."""
    return stored_options(stored).get("exact_buffers") is True
