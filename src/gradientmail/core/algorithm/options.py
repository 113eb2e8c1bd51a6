"""The options of the published design, and how a manifest stores them."""

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Self

from gradientmail.core.algorithm import option_checks as checks
from gradientmail.core.algorithm.merge_rules import MergeRule, Rda, WeightedMean
from gradientmail.core.algorithm.partition import ByBytes, Strided

OUTER_LR = 0.7
"""The default ``outer_lr``."""
PAYLOAD_DTYPES = (None, "F32", "F16", "BF16", "F8_E4M3", "F4")
"""The values of ``delta_dtype`` and ``commit_dtype``.

With ``None``, deltas use each parameter's own dtype, and commits carry only the parameters, without
an update.
"""
CHOICES: dict[str, tuple[Any, ...]] = {
    "merge": (Rda, WeightedMean),
    "partition": (ByBytes, Strided),
}
"""For each option that takes an instance of one of several classes: those classes."""
PUBLISHED_CHECKS: dict[str, checks.OptionCheck] = {
    "sync_every": checks.count(least=1, optional=True),
    "fragments": checks.count(least=1, optional=True),
    "in_flight": checks.count(least=1, optional=True),
    "overlap_steps": checks.count(least=0, optional=True),
    "mixing": checks.share,
    "quorum_size": checks.count(least=1),
    "outer_lr": checks.positive,
    "outer_momentum": checks.share,
    "merge": checks.instance_of(*CHOICES["merge"]),
    "partition": checks.instance_of(*CHOICES["partition"]),
    "global_batch_size": checks.count(least=1, optional=True),
    "delta_dtype": checks.one_of(*PAYLOAD_DTYPES),
    "commit_dtype": checks.one_of(*PAYLOAD_DTYPES),
    "flush_on_close": checks.flag,
}


@dataclass(frozen=True, slots=True)
class PublishedOptions:
    """What all nodes of a run agree on. ``DiLoCo`` extends this class, and explains each option."""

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
        self._check_together()

    def _check_together(self) -> None:
        if self.fragments > self.sync_every:
            raise ValueError(
                f"fragments={self.fragments!r} must be at most sync_every={self.sync_every!r}: "
                "each step exchanges at most one fragment. Pass fragments=None for a default that "
                "fits sync_every"
            )
        if self.in_flight > self.fragments:
            limit = "sync_every" if self.fragments == self.sync_every else "fragments"
            raise ValueError(
                f"in_flight={self.in_flight!r} must be at most {limit}={self.fragments!r}. Pass "
                "in_flight=None for a default that fits fragments"
            )

    def to_json(self) -> dict[str, Any]:
        """Return the options as a manifest stores them."""
        stored = {option.name: getattr(self, option.name) for option in fields(self)}
        return stored | {
            name: {"kind": stored[name].kind, **asdict(stored[name])} for name in CHOICES
        }

    @classmethod
    def from_json(cls, row: Mapping[str, Any]) -> Self:
        """Read what ``to_json`` has written. Raises ``ValueError`` for a bad or unknown option."""
        return cls(**decode_options(row, PUBLISHED_CHECKS, CHOICES))

    def differences(self, other: Self) -> list[str]:
        """Return one line for each option that differs in ``other``, the run's options."""
        theirs = other.to_json()
        return [
            f"{name}: {value!r} here, {theirs[name]!r} in the run"
            for name, value in self.to_json().items()
            if value != theirs[name]
        ]


def decode_options(
    stored: Mapping[str, Any], names: Collection[str], choices: Mapping[str, tuple[Any, ...]]
) -> dict[str, Any]:
    """Return the arguments for a class of options with fields of these ``names``."""
    _refuse_unknown(stored, set(names))
    for name in ("sync_every", "fragments"):
        if stored.get(name) is None:
            raise ValueError(f"{name} is missing from the algorithm's options")
    return {
        name: _decode_choice(name, value, choices[name]) if name in choices else value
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
    """A node that ignored an option would train differently from the others."""
    unknown = sorted(map(str, stored.keys() - known))
    if unknown:
        listed = ", ".join(f"{prefix}{name[:80]}" for name in unknown[:5])
        raise ValueError(f"it has {listed}, which needs a newer version of gradientmail; upgrade")
