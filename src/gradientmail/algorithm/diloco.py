"""The options of a run, as a user passes them. They are validated once, on construction.

They follow the published methods. Fragments are exchanged in turn (streaming DiLoCo).
Pseudo-gradients are merged by radial-directional averaging (decoupled DiLoCo, arXiv 2604.21428).
An outer Nesterov step applies the result (DiLoCo, arXiv 2311.08105).

``given`` returns what the user has asked for. ``resolve`` in ``auto.py`` fills in the rest once,
when a run is created, and ``codec.py`` stores the result.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import TYPE_CHECKING, Any, Self, cast

from gradientmail.algorithm import codec as option_codec
from gradientmail.algorithm.checks import option_names, optional_flag, optional_name, positive_or
from gradientmail.algorithm.codec import DEFAULT_WARMUPS
from gradientmail.algorithm.merge_rules import MERGE_RULES, Spectral, Sum
from gradientmail.algorithm.merging.rate_factor import MEASURED, SQRT
from gradientmail.core.algorithm import option_checks as checks
from gradientmail.core.algorithm.merge_rules import Rda, WeightedMean
from gradientmail.core.algorithm.options import (
    PUBLISHED_CHECKS,
    PublishedOptions,
    check_fragment_counts,
)
from gradientmail.core.algorithm.partition import ByBytes, Strided
from gradientmail.upgrade.options import pickled_options

SYNC_EVERY = 100
"""The default ``sync_every`` of a plain ``DiLoCo``."""

USUAL_PERIOD = 16
"""The ``sync_every`` of a run that chooses its period freely, unless it has more fragments."""

LARGEST_SYNC_WARMUP = 1000
"""``sync_warmup`` may be at most this large, since every node keeps a list of warmup periods."""

LARGEST_FULL_EVERY = 1000
"""A node that joins reads about this many updates of each fragment at most."""


_UNSET = cast("int", None)  # ``__post_init__`` replaces it

if TYPE_CHECKING:  # the attribute is always a number
    _FilledInt = int
else:  # configuration libraries validate the argument's default, which is None
    _FilledInt = int | None


@dataclass(frozen=True, slots=True)
class DiLoCo(PublishedOptions):
    """The algorithm's options, shared by all nodes of a run. A bad value raises ``ValueError``.

    A session uses ``DiLoCo.auto()`` by default, which fits many options to the model and the
    network. A plain ``DiLoCo`` has ``sync_every=100``, ``fragments=8`` and ``in_flight=2``. These
    adapt to the given options, so that ``in_flight <= fragments <= sync_every``.

    sync_every: the sync interval, or period (H): the number of local steps in which every fragment
        is exchanged once.
    fragments: the maximum number of parts (P) that the parameters are split into. Each round syncs
        one.
    in_flight: the maximum number of rounds that a node may have published and not yet received.
    overlap_steps: the number of steps that a node trains after a snapshot before it blocks to wait
        for the commit. With None it never waits.
    mixing: the fraction of its local parameters that a node keeps when it loads a commit, in [0,
        1).
    quorum_size: the minimum number of nodes that must contribute to a round.
    outer_lr, outer_momentum: the learning rate η > 0 and the momentum β in [0, 1) of the outer
        Nesterov optimizer. The default η starts at 1.
    sync_warmup: limits the first sync intervals to the steps so far divided by this number.
        Default: 0 (off) in a new run, else the existing run's value.
    momentum_warmup: the number of commits per fragment over which β grows from 0 to
        ``outer_momentum``. Default: 60 in a new run, else the existing run's value. In a plain
        ``DiLoCo``, 0 is the same as ``DiLoCo.published``.
    merge: the rule that combines the nodes' deltas (pseudo-gradients).
    partition: how tensors are assigned to fragments.
    global_batch_size: the total batch size, which ``Session.batch_size`` divides among the live
        nodes.
    delta_dtype: the precision of the deltas that nodes upload: "F32", "F16", "BF16", or quantized
        to "F8_E4M3" or "F4". None means each parameter's own dtype.
    commit_dtype: the precision of the incremental update that is stored with each commit. With
        None, commits hold only full parameters.
    flush_on_close: whether a clean close first publishes the steps made since the last snapshot.
    weights: how each node's delta is weighted in a round: "samples**2/steps", or "samples", which
        gives more weight to a node with small batches.
    keep_every: keeps the model of every Nth sync interval in the mailbox, for ``export --round``
        and ``fork``; 0 keeps none. Default: one from the run's second half; none with
        ``DiLoCo.published``.
    full_every: stores a fragment's full parameters only every Nth version. All other commits store
        only a quantized update in ``commit_dtype``, and the outer momentum stays on the aggregator.
    guard: outlier clipping: whether the aggregator may scale down or drop a harmful delta.
    total_samples: the run's length. It ends once all nodes together have trained on this many
        samples. Default: the length that a loop or a trainer plans, or the existing run's.
    adaptive: whether the run adapts its sync interval to the nodes' bandwidth and speed. If you
        also pass ``sync_every``, that is the shortest interval.
    automatic: the names of the options that the run chooses itself. Only ``DiLoCo.auto`` sets it.
    cut_tensors: whether a new run may split its largest tensors by rows to balance the fragments.
        Default: only with ``DiLoCo.auto`` and ``ByBytes``, for at least 16 MiB of parameters. A
        node that joins follows the run.
    rate_factor: a learning-rate multiplier that compensates for splitting the steps among nodes: a
        number (1 disables it); "sqrt" for the square root of the number of contributing nodes, up
        to 3; or "measured", for as much of that as the deltas allow, in the outer learning rate or
        as ``raises_rate`` says. All three also shorten the optimizer's momentum. Default: chosen by
        ``DiLoCo.auto`` for a run with ``total_samples`` (in a callback: "trainer"), else none. A
        node that joins follows the run.
    fine_tuning: whether a new run of ``DiLoCo.auto`` fine-tunes a pretrained model, which decides
        the defaults of ``merge`` and ``rate_factor``. Default: detected from the initial weights.
        It has no effect on an existing run.
    best_metric: the name of the evaluation metric that selects the run's best state. Default: the
        validation loss. A node that joins follows the run.
    best_mode: "min", or "max" if a higher ``best_metric`` is better.
    raises_rate: whether the nodes apply a "measured" factor to their own learning rate, instead of
        leaving it all to the outer step. Default: True in a recipe if the session has the
        optimizer, unless that is SGD. A loop that applies ``Session.rate_factor`` itself passes
        True. A node that joins follows the run.
    """

    sync_every: _FilledInt = _UNSET
    fragments: _FilledInt = _UNSET
    in_flight: _FilledInt = _UNSET
    merge: Rda | Spectral | Sum | WeightedMean = field(default_factory=Rda)
    momentum_warmup: int | None = None
    sync_warmup: int | None = None
    weights: str = "samples**2/steps"
    keep_every: int | None = None
    full_every: int | None = None
    guard: bool = True
    total_samples: int | None = None
    adaptive: bool = False
    automatic: tuple[str, ...] | None = None
    cut_tensors: bool | None = None
    rate_factor: float | str | None = None
    fine_tuning: bool | None = None
    best_metric: str | None = None
    best_mode: str = "min"
    raises_rate: bool | None = None

    @classmethod
    def auto(cls, **options: Any) -> Self:
        """Return the default options of a run, with ``options`` overriding them.

        A new run chooses its dtypes, fragments and merge rule to suit the model, and flushes at
        ``close``. It keeps adapting its sync interval, unless you pass ``sync_every``,
        ``sync_warmup`` or ``overlap_steps``. When a node joins an existing run, only the
        ``options`` that you passed must match.
        """
        defaults: dict[str, Any] = {"flush_on_close": True, "merge": Spectral()}
        if options.get("full_every"):
            defaults["commit_dtype"] = "F4"
        stated = _without_open(options)
        automatic = tuple(name for name in _DEFAULTS if name not in (*stated, "automatic"))
        given = cls(**(defaults | options | {"automatic": automatic}))

        fixes_period = any(
            stated.get(name) is not None for name in ("sync_every", "sync_warmup", "overlap_steps")
        )
        if options.get("adaptive", not fixes_period):
            sync_every = options.get("sync_every") or USUAL_PERIOD
            return replace(given, sync_every=sync_every, adaptive=True)
        return replace(given, sync_warmup=stated.get("sync_warmup", 10))

    @classmethod
    def published(cls, *args: Any, **options: Any) -> Self:
        """Return the options of the published design, without this library's additions to it.

        It takes the arguments of ``DiLoCo``, and sets ``momentum_warmup=0``. So η, β and ``carry``
        are constant, no outlier is clipped, no round waits for a slow link, and by default the run
        keeps no older models.
        """
        return cls(*args, momentum_warmup=0, **options)

    def __post_init__(self) -> None:
        """Validate every option, and convert numbers such as NumPy's to Python's types."""
        for name, value in _values(self).items():
            object.__setattr__(self, name, _CHECKS[name](name, value))
        self._fill_defaults()
        self._check_together()

    def __eq__(self, other: object) -> bool:
        """Whether both would create the same run."""
        return self.to_json() == other.to_json() if isinstance(other, DiLoCo) else NotImplemented

    def __hash__(self) -> int:
        return hash(repr(self.to_json()))

    def __getstate__(self) -> dict[str, Any]:
        return _values(self)

    def __setstate__(self, state: Any) -> None:
        for name, value in (_DEFAULTS | dict(pickled_options(state))).items():
            object.__setattr__(self, name, value)

    def _fill_defaults(self) -> None:
        fragments = self.fragments or max(8, self.in_flight or 0)
        if self.sync_every is None:
            object.__setattr__(self, "sync_every", max(SYNC_EVERY, fragments))
        if self.fragments is None:
            object.__setattr__(self, "fragments", min(fragments, self.sync_every))
        if self.adaptive:
            object.__setattr__(self, "sync_every", max(self.sync_every, self.fragments))
        if self.in_flight is None:
            object.__setattr__(self, "in_flight", min(2, self.fragments))

    def _check_together(self) -> None:
        check_fragment_counts(self)
        if self.full_every and not (self.commit_dtype and self.full_every <= LARGEST_FULL_EVERY):
            raise ValueError(
                f"full_every={self.full_every!r} must be at most {LARGEST_FULL_EVERY}, and needs a "
                'commit_dtype, such as "F4"'
            )
        if self.fine_tuning is not None and self.automatic is None:
            raise ValueError(
                f"fine_tuning={self.fine_tuning} chooses other options, so pass it to DiLoCo.auto"
            )
        if self.best_mode == "max" and self.best_metric is None:
            raise ValueError("best_mode='max' needs a best_metric, such as 'eval_accuracy'")
        if (self.sync_warmup or 0) > LARGEST_SYNC_WARMUP:
            raise ValueError(
                f"sync_warmup={self.sync_warmup!r} must be at most {LARGEST_SYNC_WARMUP}"
            )

    def momentum_after(self, commits: int) -> float:
        """The momentum β for the outer step of a fragment that has had ``commits`` commits."""
        warmup = _warmups_of_new_run(self)["momentum_warmup"]
        return self.outer_momentum * min(1.0, commits / warmup) if warmup else self.outer_momentum

    def to_json(self, *, has_buffers: bool = False) -> dict[str, Any]:
        """Return the options as stored in a new run's manifest; ``from_json`` reads them back.

        Pass ``has_buffers`` if the run averages buffers, whose updates then stay in F32.
        """
        options = _values(self) | _warmups_of_new_run(self)
        if self.automatic is None:  # nothing is left open, so an option that is off can go
            options["rate_factor"] = None if self.rate_factor == 1 else self.rate_factor
            options["raises_rate"] = self.raises_rate or None
        return option_codec.encode(options, has_buffers=has_buffers)

    @classmethod
    def from_json(cls, row: Mapping[str, Any]) -> "DiLoCo":
        """Read the options that ``to_json`` of this or an earlier version has written.

        Args:
            row: needs ``sync_every`` and ``fragments``. An absent warmup is off, and any other
                absent option has its default.

        Raises:
            ValueError: an option is missing, wrong or unknown.

        """
        return cls(**option_codec.decode(row, _DEFAULTS))

    def differences(self, other: "DiLoCo") -> list[str]:
        """Return one line for each given option that differs in ``other``, the run's options."""
        ours = given(self)
        theirs = _values(with_warmups(other)) | {"rate_factor": other.rate_factor or 1.0}
        if is_published(other):
            theirs["keep_every"] = other.keep_every or 0
        ignored = {"cut_tensors", "fine_tuning", "raises_rate"}  # they are for a new run
        if not self.outer_momentum:
            ignored.add("momentum_warmup")
        if self.best_metric is None:
            ignored.add("best_mode")
        return [
            f"{name}: {value!r} here, {theirs[name]!r} in the run"
            for name, value in ours.items()
            if name not in ignored and value != theirs[name]
        ]


_CHECKS: dict[str, checks.OptionCheck] = {
    **PUBLISHED_CHECKS,
    "merge": checks.instance_of(*MERGE_RULES),
    "momentum_warmup": checks.whole_number(least=0, optional=True),
    "sync_warmup": checks.whole_number(least=0, optional=True),
    "weights": checks.one_of("samples**2/steps", "samples"),
    "keep_every": checks.whole_number(least=0, optional=True),
    "full_every": checks.whole_number(least=1, optional=True),
    "guard": checks.flag,
    "total_samples": checks.whole_number(least=1, optional=True),
    "adaptive": checks.flag,
    "automatic": option_names,
    "cut_tensors": optional_flag,
    "rate_factor": positive_or(SQRT, MEASURED, None),
    "fine_tuning": optional_flag,
    "best_metric": optional_name,
    "best_mode": checks.one_of("min", "max"),
    "raises_rate": optional_flag,
}

# Pickles, and PyTorch's list of classes that are safe to load, know these by this module.
for _pickled in (DiLoCo, Rda, Spectral, Sum, WeightedMean, ByBytes, Strided):
    _pickled.__module__ = "gradientmail.algorithm.diloco"

_DEFAULTS = {option.name: option.default for option in fields(DiLoCo)}

_NONE_IS_A_VALUE = (
    "overlap_steps",
    "global_batch_size",
    "delta_dtype",
    "commit_dtype",
    "full_every",
)
"""For any other option, None leaves the value open."""


def given(options: DiLoCo) -> dict[str, Any]:
    """Return the options that the user has asked for, by name.

    A plain ``DiLoCo`` asks for its defaults too. ``DiLoCo.auto`` asks only for what was passed to
    it, or was changed afterwards with ``dataclasses.replace``.
    """
    values = _values(options)
    automatic = values.pop("automatic")
    if automatic is not None:
        passed = {name: value for name, value in values.items() if name not in automatic}
        usual = _values(DiLoCo.auto(**passed))
        values = {name: value for name, value in values.items() if value != usual[name]} | passed
    return _without_open(values)


def _without_open(values: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: value
        for name, value in values.items()
        if value is not None or name in _NONE_IS_A_VALUE
    }


def is_published(options: DiLoCo) -> bool:
    """Whether a run with these options follows the published design, without our additions."""
    return options.automatic is None and options.momentum_warmup == 0


def shortest_period(options: DiLoCo) -> int | None:
    """The fewest steps of a run's period; None if the run may go below its ``sync_every``."""
    is_open = options.adaptive and "sync_every" in (options.automatic or ())
    return None if is_open else options.sync_every


def with_warmups(options: DiLoCo) -> DiLoCo:
    """Return ``options`` with the warmups that a run created from them has."""
    return replace(options, **_warmups_of_new_run(options))


def _warmups_of_new_run(options: DiLoCo) -> dict[str, Any]:
    warmups = {}
    for name, default in DEFAULT_WARMUPS.items():
        passed = getattr(options, name)
        warmups[name] = default if passed is None else passed
    return warmups


def _values(options: DiLoCo) -> dict[str, Any]:
    return {name: getattr(options, name) for name in _DEFAULTS}
