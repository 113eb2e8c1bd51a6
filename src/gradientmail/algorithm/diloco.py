"""The options of a run. They are validated once, on construction.

They follow the published methods. Fragments are exchanged in turn (streaming DiLoCo). Deltas are
merged by radial-directional averaging (decoupled DiLoCo, arXiv 2604.21428). An outer Nesterov step
applies the merged delta (DiLoCo, arXiv 2311.08105).
"""

# A bad option is a ValueError whatever its type is, so that one `except` catches them all.
# ruff: noqa: TRY004

import math
import operator
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from numbers import Real
from typing import TYPE_CHECKING, Any, Self, cast, get_args

from gradientmail.algorithm.merge_rules import MergeRule, Rda, Spectral, WeightedMean
from gradientmail.runtime.pickles import set_fields

LARGEST_COUNT = 2**53
"""An integer option may be at most this large, so that every JSON reader keeps it exact."""

MOMENTUM_WARMUP = 60
"""The ``momentum_warmup`` of new runs, in commits of a fragment."""

OUTER_LR = 0.7

SYNC_EVERY, USUAL_PERIOD = 100, 16
"""The default ``sync_every``, and that of an adaptive run: see ``shortest_period``."""

RULES, AUTO_RULES = 2, 3
"""In a manifest, the generation of ``rules`` of a plain ``DiLoCo``, and of ``DiLoCo.auto``."""

LARGEST_SYNC_WARMUP = 1000
"""``sync_warmup`` may be at most this large, since every node keeps a list of warmup periods."""

LARGEST_FULL_EVERY = 1000
"""A node that joins reads about this many updates of each fragment at most."""

PAYLOAD_DTYPES = (None, "F32", "F16", "BF16", "F8_E4M3", "F4")
"""The values of ``delta_dtype`` and ``commit_dtype``.

With ``None``, deltas use each parameter's own dtype, and commits carry only the parameters, without
an update.
"""

_UNSET = cast("int", None)  # ``__post_init__`` replaces it

if TYPE_CHECKING:  # the attribute is always a number
    _Adapting = int
else:  # configuration libraries validate the argument's default, which is None
    _Adapting = int | None


# Pickles, and PyTorch's list of classes that are safe to load, know these by this module's name.
for _rule in (Rda, Spectral, WeightedMean):
    _rule.__module__ = __name__


@dataclass(frozen=True, slots=True)
class ByBytes:
    """Tensors go, largest first, to the fragment that holds the fewest bytes."""

    kind = "by_bytes"


@dataclass(frozen=True, slots=True)
class Strided:
    """Blocks (layers) go to the fragments in turn, so that each gets layers from all depths.

    Each tensor's name is searched for ``block_pattern``, whose first group is the block's number.
    """

    kind = "strided"
    block_pattern: str = r"\.(\d+)\."

    def __post_init__(self) -> None:
        """Raise ``ValueError`` unless the pattern is a regular expression with a group."""
        _check_text("block_pattern", self.block_pattern)
        try:
            groups = re.compile(self.block_pattern).groups
        except (re.error, OverflowError, RecursionError) as error:
            raise ValueError(
                f"block_pattern={self.block_pattern!r} is not a regular expression: {error}"
            ) from None
        if groups < 1:
            raise ValueError(
                f"block_pattern={self.block_pattern!r} has no group; put parentheses around the "
                r"block's number, as in '\.(\d+)\.'"
            )


@dataclass(frozen=True, slots=True)
class DiLoCo:
    """The algorithm's options, equal on all nodes of a run. A bad value raises ``ValueError``.

    Defaults adapt to the given options, so that ``in_flight <= fragments <= sync_every``.

    sync_every: the period (H): the local steps in which every fragment is exchanged once; 100 by
        default.
    fragments: the parameters are cut into at most this many parts (P); 8 by default.
    in_flight: a learner may have this many rounds published but not yet committed; 2 by default, or
        1 with one fragment.
    overlap_steps: this many steps after a snapshot, a learner stops to wait for its commit. With
        None it never waits.
    mixing: the share of its own parameters that a learner keeps at a commit, in [0, 1).
    quorum_size: the number of contributions that a round needs to close.
    outer_lr, outer_momentum: η > 0 and β in [0, 1) of the outer Nesterov step. The default η starts
        at 1.
    sync_warmup: shortens the first periods to the steps so far divided by this number. Default: 0
        (off) in a new run, else the existing run's value.
    momentum_warmup: β grows from 0 to ``outer_momentum`` over this many commits of each
        fragment. Default: 60 in a new run, else the existing run's value. 0 creates a run of the
        published design: with constant η, β and ``carry``, no guard, and no wait for slow links.
    merge: how contributions become one delta.
    partition: how tensors are assigned to fragments.
    global_batch_size: the total that ``Session.batch_size`` divides among the live learners.
    delta_dtype: the precision of snapshots: "F32", "F16", "BF16", "F8_E4M3" or "F4". None means
        each parameter's own dtype.
    commit_dtype: the precision of the update that each commit carries. With None, commits carry
        only parameters.
    flush_on_close: whether a clean close first publishes the steps made since the last snapshot.
    weights: a delta's weight in its round: "samples**2/steps", or "samples", which gives a node
        with small batches its share.
    keep_every: keeps the model of every Nth period in the mailbox, for ``export --round`` and
        ``fork``; 0 keeps none. Default: three older states, spaced ever wider; none with
        ``momentum_warmup=0``.
    full_every: makes commits thin. Each stores only its update in ``commit_dtype``, and every Nth
        version of a fragment is also stored whole. The momentum stays with the node that merges.
    guard: whether the closer may scale down or leave out a harmful delta.
    total_samples: the run ends once its nodes have trained on this many samples together.
    adaptive: whether the run chooses its period as its links and machines need. A ``sync_every``
        that you pass is then the shortest period.
    automatic: the options that are left to the run. Only ``DiLoCo.auto`` sets it.
    """

    sync_every: _Adapting = _UNSET
    fragments: _Adapting = _UNSET
    in_flight: _Adapting = _UNSET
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
    momentum_warmup: int | None = None
    sync_warmup: int | None = None
    weights: str = "samples**2/steps"
    keep_every: int | None = None
    full_every: int | None = None
    guard: bool = True
    total_samples: int | None = None
    adaptive: bool = False
    automatic: tuple[str, ...] | None = None

    __setstate__ = set_fields

    @classmethod
    def auto(cls, **options: Any) -> Self:
        """What a run without options has, with ``options`` changed.

        A new run chooses its formats and fragments by the model, and flushes at ``close``.
        It keeps choosing its period, unless you pass ``sync_every``, ``sync_warmup`` or
        ``overlap_steps``. A node that joins compares only ``options`` with those of the run.
        """
        fixing = (options.get(name) for name in ("sync_every", "sync_warmup", "overlap_steps"))
        usual: dict[str, Any] = {"flush_on_close": True, "merge": Spectral()}
        if options.get("full_every"):
            usual["commit_dtype"] = "F4"
        free = tuple(one.name for one in fields(DiLoCo) if one.name not in options)
        given = cls(**(usual | options | {"automatic": free}))
        if not options.get("adaptive", all(value is None for value in fixing)):
            return replace(given, sync_warmup=options.get("sync_warmup", 10))
        return replace(given, sync_every=options.get("sync_every") or USUAL_PERIOD, adaptive=True)

    def __post_init__(self) -> None:
        """Validate every option, and convert numbers such as NumPy's to Python's types."""
        for name, (least, none) in _COUNTS.items():
            if not (none and getattr(self, name) is None):
                object.__setattr__(self, name, _count(name, getattr(self, name), least, none=none))
        self._fill_defaults()
        self._check_together()
        for name, bounds in _FRACTIONS.items():
            object.__setattr__(self, name, _fraction(name, getattr(self, name), *bounds))
        for name, classes in CHOICES.items():
            _check_kind(name, getattr(self, name), classes)
        for name, values in _WORDS.items():
            value = getattr(self, name)
            if not (value is None or isinstance(value, str)) or value not in values:
                allowed = ", ".join(map(repr, values))
                raise ValueError(f"{name}={value!r} is not one of {allowed}")
        for name in ("flush_on_close", "guard", "adaptive"):
            if not isinstance(getattr(self, name), bool):
                raise ValueError(f"{name}={getattr(self, name)!r} is neither True nor False")
        if self.automatic is not None:
            if not isinstance(self.automatic, (list, tuple)):
                raise ValueError(f"automatic={self.automatic!r} is not a list; call DiLoCo.auto()")
            object.__setattr__(self, "automatic", tuple(self.automatic))

    def __eq__(self, other: object) -> bool:
        """Whether both would create the same run."""
        return self.to_json() == other.to_json() if isinstance(other, DiLoCo) else NotImplemented

    def __hash__(self) -> int:
        return hash(repr(self.to_json()))

    def _fill_defaults(self) -> None:
        fragments = self.fragments or max(8, self.in_flight or 0)
        if self.sync_every is None:
            object.__setattr__(self, "sync_every", max(SYNC_EVERY, fragments))
        if self.fragments is None:
            object.__setattr__(self, "fragments", min(fragments, self.sync_every))
        if self.adaptive is True:
            object.__setattr__(self, "sync_every", max(self.sync_every, self.fragments))
        if self.in_flight is None:
            object.__setattr__(self, "in_flight", min(2, self.fragments))

    def _check_together(self) -> None:
        if self.fragments > self.sync_every:
            raise ValueError(
                f"fragments={self.fragments!r} must be at most sync_every={self.sync_every!r}: a "
                "step can exchange one fragment. Pass fragments=None for a default that fits "
                "sync_every"
            )
        if self.in_flight > self.fragments:
            limit = "sync_every" if self.fragments == self.sync_every else "fragments"
            raise ValueError(
                f"in_flight={self.in_flight!r} must be at most {limit}={self.fragments!r}. Pass "
                "in_flight=None for a default that fits fragments"
            )
        if self.full_every and not (self.commit_dtype and self.full_every <= LARGEST_FULL_EVERY):
            raise ValueError(
                f"full_every={self.full_every!r} must be at most {LARGEST_FULL_EVERY}, and needs a "
                'commit_dtype, such as "F4"'
            )
        if (self.sync_warmup or 0) > LARGEST_SYNC_WARMUP:
            raise ValueError(
                f"sync_warmup={self.sync_warmup!r} must be at most {LARGEST_SYNC_WARMUP}"
            )

    def momentum_after(self, commits: int) -> float:
        """The momentum β for the outer step of a fragment that has had ``commits`` commits."""
        warmup = self._of_new_run("momentum_warmup")
        return self.outer_momentum * min(1.0, commits / warmup) if warmup else self.outer_momentum

    def _of_new_run(self, name: str) -> int:
        """The value that the warmup option ``name`` has in a new run: as given, or its default."""
        value = getattr(self, name)
        return _DEFAULT_WARMUPS[name] if value is None else value

    def to_json(self, *, has_buffers: bool = False) -> dict[str, Any]:
        """The options as the manifest of a new run holds them; ``from_json`` reads them back.

        An option with a warmup is written as a JSON object instead of a number, so versions that do
        not know warmups refuse the run. If the run averages buffers, a 16-, 8- or 4-bit
        ``delta_dtype`` or ``commit_dtype`` is also written as an object. That object keeps the
        buffers in F32: see ``has_exact_buffers``. Version 0.1.0 ignores unknown options, so a run
        that has any also says in ``outer_momentum`` which version it needs.
        """
        row = {option.name: getattr(self, option.name) for option in fields(DiLoCo)}
        for name, warmup in _WARMUPS.items():
            del row[warmup]
            if (steps := self._of_new_run(warmup)) and row[name]:
                row[name] = {"limit": row[name], "warmup": steps}
        for name in _DTYPES:
            if has_buffers and row[name] not in (None, "F32"):
                row[name] = {"parameters": row[name], "buffers": "F32"}
        for name in _LATER:
            if row[name] == _default(name):
                del row[name]
        warmup = self._of_new_run("momentum_warmup")
        if row.pop("automatic", None) is not None:
            row["rules"] = AUTO_RULES
            row |= {"automatic": list(self.automatic)} if self.automatic else {}
        elif warmup:
            row["rules"] = RULES
        elif self.keep_every == 0:  # as in all runs of the published design
            del row["keep_every"]
        if row.keys() & {"rules", *_LATER}:
            versions = (v for name, v in _LATER.items() if getattr(self, name) != _default(name))
            needs = f"version {max(versions, default='0.2.0')} or newer"
            row["outer_momentum"] = {"limit": self.outer_momentum, "warmup": warmup, "needs": needs}
        return row | {"merge": _choice_json(self.merge), "partition": _choice_json(self.partition)}

    @classmethod
    def from_json(cls, row: Mapping[str, Any], *, strict: bool | None = None) -> "DiLoCo":
        """Read a manifest's ``algorithm``; absent options have the defaults of version 0.1.0.

        Raises ``ValueError`` if an option is missing or wrong. With ``strict``, an unknown one is
        refused too: a node that ignored it would train or merge differently from the others. That
        is the default if ``row`` has all the keys of ``to_json``, unless it also has both warmups.
        Otherwise ``row`` counts as a program's own settings, which may have any other keys.
        """
        if not isinstance(row, Mapping):
            raise ValueError(f"algorithm is not an object of options: {row!r}")
        names = {option.name for option in fields(cls)}
        written = names - set(_WARMUPS.values())
        advice = ". If you have added it yourself, pass strict=False" if strict is None else ""
        if strict is None:
            strict = written - set(_LATER) <= row.keys() and not names - set(_LATER) <= row.keys()
        if strict:
            written |= {"rules"} if row.get("rules") in (RULES, AUTO_RULES) else set()
            _check_known(row, written, advice=advice)
        known = {key: row[key] for key in names & row.keys()}
        if row.get("rules") == AUTO_RULES:
            known.setdefault("automatic", ())
        for name in ("sync_every", "fragments"):
            if known.get(name) is None:
                raise ValueError(f"{name} is missing from the algorithm's options")
        for name in ("merge", "partition"):
            if name in known:
                known[name] = _choice_from_json(name, known[name], strict=strict)
        for name, warmup in _WARMUPS.items():
            value, known[warmup] = known.get(name), known.get(warmup, 0)
            if isinstance(value, Mapping):
                _check_known(value, {"limit", "warmup", "needs"}, f"{name}.")
                known[name] = value.get("limit")
                least = 0 if "needs" in value else 1
                stored = _count(f"{name}.warmup", value.get("warmup"), least, none=False)
                known[warmup] = row.get(warmup, stored)
        for name in _DTYPES:
            if isinstance(value := known.get(name), Mapping) and value.get("buffers") == "F32":
                _check_known(value, {"parameters", "buffers"}, f"{name}.")
                known[name] = value.get("parameters", value)
        # Stored options do not tell whether a default was chosen, so it yields to a run's value.
        for warmup, default in _DEFAULT_WARMUPS.items():
            if known[warmup] == default and warmup not in row:
                known[warmup] = None
        return cls(**known)

    def differences(self, other: "DiLoCo") -> list[str]:
        """Return one line for each option whose value differs in ``other``, the run's options."""
        free = {warmup for warmup in _WARMUPS.values() if getattr(self, warmup) is None}
        free |= {"automatic", *(self.automatic or ())}
        free |= set() if self.outer_momentum else {"momentum_warmup"}
        free |= set() if self.keep_every else {"keep_every"}
        return [
            f"{name}: {ours!r} here, {theirs!r} in the run"
            for name in (option.name for option in fields(DiLoCo) if option.name not in free)
            if (ours := getattr(self, name)) != (theirs := getattr(with_warmups(other), name))
        ]


def shortest_period(options: DiLoCo) -> int | None:
    """The fewest steps of a period; None if the run may go below its ``sync_every``."""
    is_open = options.adaptive and "sync_every" in (options.automatic or ())
    is_usual = options.sync_every == max(USUAL_PERIOD, options.fragments)  # a fork may change it
    return None if is_open and is_usual else options.sync_every


def with_fragments(options: DiLoCo, fragments: int) -> DiLoCo:
    """Return ``options`` with fewer fragments."""
    return replace(options, fragments=fragments, in_flight=min(options.in_flight, fragments))


def with_warmups(options: DiLoCo) -> DiLoCo:
    """Return ``options`` with the warmups that a run created from them has."""
    unset: dict[str, Any] = {
        k: v for k, v in _DEFAULT_WARMUPS.items() if getattr(options, k) is None
    }
    return replace(options, **unset)


def has_exact_buffers(row: Mapping[str, Any]) -> bool:
    """Whether a manifest's ``algorithm`` keeps the changes of averaged buffers in F32.

    If so, ``delta_dtype`` and ``commit_dtype`` apply only to parameters.
    """
    return any(isinstance(row.get(name), Mapping) for name in _DTYPES)


_DTYPES = ("delta_dtype", "commit_dtype")

_WORDS = {**dict.fromkeys(_DTYPES, PAYLOAD_DTYPES), "weights": ("samples**2/steps", "samples")}
"""For each option that takes one of a few words: those words."""

_LATER = {
    **dict.fromkeys(("weights", "keep_every", "full_every"), "0.2.0"),
    **dict.fromkeys(("guard", "total_samples", "adaptive", "automatic"), "0.3.0"),
}
"""The version that added each later option. It is written only if it differs from the default."""

_COUNTS = {
    "sync_every": (1, True),
    "fragments": (1, True),
    "in_flight": (1, True),
    "quorum_size": (1, False),
    "overlap_steps": (0, True),
    "global_batch_size": (1, True),
    "momentum_warmup": (0, True),
    "sync_warmup": (0, True),
    "keep_every": (0, True),
    "full_every": (1, True),
    "total_samples": (1, True),
}
"""For each integer option: its minimum, and whether it may be None."""

_FRACTIONS = {
    "mixing": (0.0, True, 1.0),
    "outer_lr": (0.0, False, math.inf),
    "outer_momentum": (0.0, True, 1.0),
}
"""For each float option: its lower bound, whether that is inclusive, its exclusive upper bound."""

_WARMUPS = {"outer_momentum": "momentum_warmup", "sync_every": "sync_warmup"}
"""Maps each option that has a warmup to the option that sets the warmup's length."""

_DEFAULT_WARMUPS = {"momentum_warmup": MOMENTUM_WARMUP, "sync_warmup": 0}

CHOICES: dict[str, tuple[Any, ...]] = {
    "merge": get_args(MergeRule),
    "partition": (ByBytes, Strided),
}
"""For each option that takes an instance of one of several classes: those classes."""


def _default(name: str) -> object:
    return getattr(DiLoCo(), name)


def _choice_json(choice: MergeRule | ByBytes | Strided) -> dict[str, str]:
    values = {option.name: getattr(choice, option.name) for option in fields(choice)}
    return {"kind": choice.kind, **values}


def _choice_from_json(name: str, row: object, *, strict: bool) -> object:
    kind = row.get("kind") if isinstance(row, Mapping) else None
    classes = {choice.kind: choice for choice in CHOICES[name]}
    choice = classes.get(kind) if isinstance(kind, str) else None
    if choice is None or not isinstance(row, Mapping):
        raise ValueError(f"{name}={row!r} is not a known kind; known: {', '.join(classes)}")
    names = {option.name for option in fields(choice)}
    if strict:
        _check_known(row, {"kind", *names}, f"{name}.")
    return choice(**{key: row[key] for key in names & row.keys()})


def _check_known(
    row: Mapping[str, object], names: set[str], prefix: str = "", advice: str = ""
) -> None:
    if unknown := sorted(map(str, row.keys() - names)):
        listed = ", ".join(f"{prefix}{name[:80]}" for name in unknown[:5])
        raise ValueError(
            f"it has {listed}, which needs a newer version of gradientmail; upgrade{advice}"
        )


def _count(name: str, value: object, least: int, *, none: bool) -> int:
    try:
        number = operator.index(value)  # type: ignore[arg-type]
    except TypeError:
        number = -1
    if isinstance(value, bool) or not least <= number <= LARGEST_COUNT:
        allowed = f"a whole number from {least} to 2**53" + (" or None" if none else "")
        raise ValueError(f"{name}={value!r} is not {allowed}")
    return number


def _fraction(name: str, value: object, least: float, closed: bool, bound: float) -> float:
    allowed = f"a finite number {'at least' if closed else 'over'} {least:g}"
    allowed += "" if math.isinf(bound) else f" and below {bound:g}"
    if isinstance(value, bool) or not isinstance(value, Real):
        raise ValueError(f"{name}={value!r} is not {allowed}")
    try:
        number = float(value) + 0.0  # turns -0.0 into 0.0, which is written differently in JSON
    except OverflowError:
        number = math.inf
    enough = number >= least if closed else number > least
    if not (math.isfinite(number) and enough and number < bound):
        raise ValueError(f"{name}={value!r} is not {allowed}")
    return number


def _check_text(name: str, value: object) -> None:
    if not isinstance(value, str):
        raise ValueError(f"{name}={value!r} is not a string")


def _check_kind(name: str, value: object, kinds: tuple[type, ...]) -> None:
    if not isinstance(value, kinds):
        names = ", ".join(f"{kind.__name__}()" for kind in kinds)
        raise ValueError(f"{name}={value!r} is not one of {names}")
