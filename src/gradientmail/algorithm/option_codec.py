"""How a run's manifest, the JSON record that defines it, stores the options of ``DiLoCo``.

Only this file knows that format's history. A new option needs one line in ``FEATURES``. It is then
written only if it is on, and a node that does not know it refuses the run. These special cases are
kept for stored runs and older nodes:

* An option with a warmup is an object, ``{"limit": …, "warmup": …}``, instead of a number.
* So is a dtype that spares the averaged buffers: ``{"parameters": …, "buffers": "F32"}``.
* ``rules`` names the run's ``Generation``.
* Version 0.1.0 ignores unknown options. To stop it, ``outer_momentum`` becomes an object that says
  which version the run ``needs``.
* The value of ``sync_every`` tells whether sync intervals may be shorter: see ``is_period_open``.
"""

from collections.abc import Collection, Mapping
from dataclasses import asdict, fields
from enum import Enum
from typing import Any, get_args

from gradientmail.algorithm import option_checks
from gradientmail.algorithm.merge_rules import MergeRule
from gradientmail.algorithm.partition import ByBytes, Strided

FEATURES = {
    "weights": "0.2.0",
    "keep_every": "0.2.0",
    "full_every": "0.2.0",
    "guard": "0.3.0",
    "total_samples": "0.3.0",
    "adaptive": "0.3.0",
    "automatic": "0.3.0",
    "cut_tensors": "0.6.0",
    "rate_factor": "0.7.0",
    "fine_tuning": "0.8.0",
    "best_metric": "0.8.0",
    "best_mode": "0.8.0",
    "recipes": "0.10.0",
    "raises_rate": "0.10.0",
}
"""The options that a node must know if a run uses them, and the release that added each."""

CHOICES: dict[str, tuple[Any, ...]] = {
    "merge": get_args(MergeRule),
    "partition": (ByBytes, Strided),
}
"""For each option that takes an instance of one of several classes: those classes."""

DEFAULT_WARMUPS = {"momentum_warmup": 60, "sync_warmup": 0}
"""The warmups of a new run whose creator has passed none."""

USUAL_PERIOD = 16
"""The ``sync_every`` of a run that chooses its period freely, unless it has more fragments."""

_WARMUP_OF = {"outer_momentum": "momentum_warmup", "sync_every": "sync_warmup"}
_DTYPES = ("delta_dtype", "commit_dtype")


class Generation(Enum):
    """Which additions to published DiLoCo (``rules.py``) a run follows; stored as ``rules``."""

    PUBLISHED = 1
    """The published design, of version 0.1.0 or ``momentum_warmup=0``. It stores no ``rules``."""
    PLAIN = 2
    """A run of a plain ``DiLoCo``."""
    AUTO = 3
    """A run of ``DiLoCo.auto``."""


# Writing


def encode(
    options: Mapping[str, Any], defaults: Mapping[str, Any], *, has_buffers: bool
) -> dict[str, Any]:
    """Return a manifest's ``algorithm`` for these options, whose warmups must be numbers."""
    stored = dict(options)
    for name, warmup_name in _WARMUP_OF.items():
        warmup = stored.pop(warmup_name)
        if warmup and options[name]:
            stored[name] = {"limit": options[name], "warmup": warmup}
    for name in _DTYPES:
        if has_buffers and options[name] not in (None, "F32"):
            stored[name] = {"parameters": options[name], "buffers": "F32"}
    for name in CHOICES:
        stored[name] = {"kind": options[name].kind, **asdict(options[name])}

    releases = ["0.2.0"]  # the release that added ``rules``
    for name, release in FEATURES.items():
        if options[name] == defaults[name]:
            del stored[name]
        else:
            releases.append(release)

    automatic = stored.pop("automatic", None)
    if automatic is not None:
        stored["rules"] = Generation.AUTO.value
    elif options["momentum_warmup"]:
        stored["rules"] = Generation.PLAIN.value
    elif options["keep_every"] == 0:  # as in all runs of the published design
        del stored["keep_every"]
    if automatic:
        stored["automatic"] = list(automatic)

    if stored.keys() & {"rules", *FEATURES}:
        stored["outer_momentum"] = {
            "limit": options["outer_momentum"],
            "warmup": options["momentum_warmup"],
            "needs": f"version {max(releases, key=_version_numbers)} or newer",
        }
    return stored


def _version_numbers(release: str) -> list[int]:
    return [int(number) for number in release.split(".")]


# Reading


def decode(stored: Mapping[str, Any], names: set[str], *, strict: bool | None) -> dict[str, Any]:
    """Return the arguments for a ``DiLoCo`` whose fields have these ``names``.

    ``DiLoCo.from_json`` explains ``strict``. Raises ``ValueError``.
    """
    if not isinstance(stored, Mapping):
        raise ValueError(f"algorithm is not an object of options: {stored!r}")  # noqa: TRY004
    known = names - DEFAULT_WARMUPS.keys()
    advice = ""
    if strict is None:
        is_complete = known - FEATURES.keys() <= stored.keys()
        lists_warmups = DEFAULT_WARMUPS.keys() <= stored.keys()  # ``encode`` never does
        strict = is_complete and not lists_warmups
        advice = ". If you have added it yourself, pass strict=False"
    if stored.get("rules") in (Generation.PLAIN.value, Generation.AUTO.value):
        known.add("rules")
    if strict:
        _refuse_unknown(stored, known, advice=advice)

    options = {name: stored[name] for name in names & stored.keys()}
    if stored.get("rules") == Generation.AUTO.value:
        options.setdefault("automatic", ())
    for name in ("sync_every", "fragments"):
        if options.get(name) is None:
            raise ValueError(f"{name} is missing from the algorithm's options")
    for name in CHOICES:
        if name in options:
            options[name] = _decode_choice(name, options[name], strict=strict)
    for name, warmup_name in _WARMUP_OF.items():
        warmup = 0
        if isinstance(options.get(name), Mapping):
            options[name], warmup = _decode_warmup(name, options[name])
        # Stored options do not tell whether a default was chosen, so it yields to a run's value.
        options.setdefault(warmup_name, None if warmup == DEFAULT_WARMUPS[warmup_name] else warmup)
    for name in _DTYPES:
        dtype = options.get(name)
        if isinstance(dtype, Mapping) and dtype.get("buffers") == "F32":
            _refuse_unknown(dtype, {"parameters", "buffers"}, prefix=f"{name}.")
            options[name] = dtype.get("parameters", dtype)
    return options


def generation_of(stored: Mapping[str, Any]) -> Generation:
    """Return the generation of rules that a manifest's ``algorithm`` names."""
    return Generation(stored.get("rules", Generation.PUBLISHED))


def has_exact_buffers(stored: Mapping[str, Any]) -> bool:
    """Whether a manifest's ``algorithm`` keeps the changes of averaged buffers in F32."""
    return any(isinstance(stored.get(name), Mapping) for name in _DTYPES)


def is_period_open(automatic: Collection[str], sync_every: int, fragments: int) -> bool:
    """Whether an adaptive run with these options may choose periods below ``sync_every``.

    Such a run lists ``sync_every`` as automatic. So does its fork with ``--set sync_every=200``,
    which must keep to that period. Only the value tells the two apart.
    """
    return "sync_every" in automatic and sync_every == max(USUAL_PERIOD, fragments)


def _decode_warmup(name: str, stored: Mapping[str, Any]) -> tuple[object, int]:
    """Return the final value of an option with a warmup, and the length of that warmup."""
    _refuse_unknown(stored, {"limit", "warmup", "needs"}, prefix=f"{name}.")
    check = option_checks.count(least=0 if "needs" in stored else 1)
    return stored.get("limit"), check(f"{name}.warmup", stored.get("warmup"))


def _decode_choice(name: str, stored: Any, *, strict: bool) -> object:
    classes = {choice.kind: choice for choice in CHOICES[name]}
    kind = stored.get("kind") if isinstance(stored, Mapping) else None
    if not isinstance(kind, str) or kind not in classes:
        raise ValueError(f"{name}={stored!r} is not a known kind; known: {', '.join(classes)}")
    names = {field.name for field in fields(classes[kind])}
    if strict:
        _refuse_unknown(stored, {"kind", *names}, prefix=f"{name}.")
    return classes[kind](**{key: stored[key] for key in names & stored.keys()})


def _refuse_unknown(
    stored: Mapping[str, object], known: set[str], *, prefix: str = "", advice: str = ""
) -> None:
    unknown = sorted(map(str, stored.keys() - known))
    if unknown:
        listed = ", ".join(f"{prefix}{name[:80]}" for name in unknown[:5])
        raise ValueError(
            f"it has {listed}, which needs a newer version of gradientmail; upgrade{advice}"
        )
