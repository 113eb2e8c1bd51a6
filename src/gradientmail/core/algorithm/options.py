"""The options of the published design, and how a run stores them in its manifest."""

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Self

from gradientmail.core.algorithm import option_checks as checks
from gradientmail.core.algorithm.merge_rules import MergeRule, Rda, WeightedMean
from gradientmail.core.algorithm.partition import ByBytes, Strided

OUTER_LR = 0.7
"""The default learning rate of the outer optimizer, which applies the merged pseudo-gradients."""
PAYLOAD_DTYPES = (None, "F32", "F16", "BF16", "F8_E4M3", "F4")
"""The values of ``delta_dtype`` and ``commit_dtype``.

With ``None``, a pseudo-gradient has its parameter's dtype, and a commit stores only the global
weights, without their change.
"""
CLASSES_BY_OPTION: dict[str, tuple[Any, ...]] = {
    "merge": (Rda, WeightedMean),
    "partition": (ByBytes, Strided),
}
"""For each option that takes an instance of one of several classes: those classes."""
PUBLISHED_CHECKS: dict[str, checks.OptionCheck] = {
    "sync_every": checks.whole_number(least=1, optional=True),
    "fragments": checks.whole_number(least=1, optional=True),
    "in_flight": checks.whole_number(least=1, optional=True),
    "overlap_steps": checks.whole_number(least=0, optional=True),
    "mixing": checks.fraction,
    "quorum_size": checks.whole_number(least=1),
    "outer_lr": checks.positive_number,
    "outer_momentum": checks.fraction,
    "merge": checks.instance_of(*CLASSES_BY_OPTION["merge"]),
    "partition": checks.instance_of(*CLASSES_BY_OPTION["partition"]),
    "global_batch_size": checks.whole_number(least=1, optional=True),
    "delta_dtype": checks.one_of(*PAYLOAD_DTYPES),
    "commit_dtype": checks.one_of(*PAYLOAD_DTYPES),
    "flush_on_close": checks.flag,
}
"""The check for each field of ``PublishedOptions``."""


@dataclass(frozen=True, slots=True)
class PublishedOptions:
    """The published design's options, which all nodes of a run share. ``DiLoCo`` explains each."""

    sync_every: int
    fragments: int
    in_flight: int = 2
    overlap_steps: int | None = None
    mixing: float = 0.0
    quorum_size: int = 1
    outer_lr: float = OUTER_LR
    outer_momentum: float = 0.9
    merge: MergeRule = field(default_factory=Rda)
    partition: ByBytes | Strided = field(default_factory=ByBytes)
    global_batch_size: int | None = None
    delta_dtype: str | None = None
    commit_dtype: str | None = None
    flush_on_close: bool = False

    def __post_init__(self) -> None:
        """Raise ``ValueError`` for a bad value."""
        for name, check in PUBLISHED_CHECKS.items():
            check(name, getattr(self, name))
        check_fragment_counts(self)

    def to_json(self) -> dict[str, Any]:
        """Return the options as the JSON object that a run stores in its manifest."""
        stored = {option.name: getattr(self, option.name) for option in fields(self)}
        return stored | {
            name: {"kind": stored[name].kind, **asdict(stored[name])} for name in CLASSES_BY_OPTION
        }

    @classmethod
    def from_json(cls, row: Mapping[str, Any]) -> Self:
        """Read what ``to_json`` has written. Raises ``ValueError`` for a bad or unknown option."""
        return cls(**decode_options(row, PUBLISHED_CHECKS, CLASSES_BY_OPTION))

    def differences(self, other: Self) -> list[str]:
        """Return one line for each option that differs in ``other``, the run's options."""
        theirs = other.to_json()
        return [
            f"{name}: {value!r} here, {theirs[name]!r} in the run"
            for name, value in self.to_json().items()
            if value != theirs[name]
        ]


def check_fragment_counts(options: PublishedOptions) -> None:
    """Raise ``ValueError`` unless ``in_flight <= fragments <= sync_every``."""
    if options.fragments > options.sync_every:
        raise ValueError(
            f"fragments={options.fragments!r} must be at most sync_every={options.sync_every!r}: "
            "each step exchanges at most one fragment. Pass fragments=None for a default that "
            "fits sync_every"
        )
    if options.in_flight > options.fragments:
        limit = "sync_every" if options.fragments == options.sync_every else "fragments"
        raise ValueError(
            f"in_flight={options.in_flight!r} must be at most {limit}={options.fragments!r}. Pass "
            "in_flight=None for a default that fits fragments"
        )


def decode_options(
    stored: Mapping[str, Any], names: Collection[str], classes: Mapping[str, tuple[Any, ...]]
) -> dict[str, Any]:
    """Turn the JSON of a run's options into the keyword arguments of a class of options.

    ``names`` are that class's fields. ``classes`` says which of them take an object, such as a
    merge rule, and of which classes. Raises ``ValueError`` for a missing or unknown option.
    """
    _refuse_unknown(stored, set(names))
    for name in ("sync_every", "fragments"):
        if stored.get(name) is None:
            raise ValueError(f"{name} is missing from the algorithm's options")
    return {
        name: _decode_choice(name, value, classes[name]) if name in classes else value
        for name, value in stored.items()
    }


def _decode_choice(name: str, stored: Any, known: tuple[Any, ...]) -> object:
    classes = {choice.kind: choice for choice in known}
    kind = stored.get("kind") if isinstance(stored, Mapping) else None
    if not isinstance(kind, str) or kind not in classes:
        raise ValueError(f"{name}={stored!r} is not a known kind; known: {', '.join(classes)}")
    names = {field.name for field in fields(classes[kind])}
    _refuse_unknown(stored, {"kind", *names}, prefix=f"{name}.")
    return classes[kind](**{key: stored[key] for key in names & stored.keys()})


def _refuse_unknown(stored: Mapping[str, object], known: set[str], *, prefix: str = "") -> None:
    """Raise ``ValueError`` for an unknown option: a node that ignored it would train otherwise."""
    unknown = sorted(map(str, stored.keys() - known))
    if unknown:
        listed = ", ".join(f"{prefix}{name[:80]}" for name in unknown[:5])
        raise ValueError(f"it has {listed}, which needs a newer version of gradientmail; upgrade")
