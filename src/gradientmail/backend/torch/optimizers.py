"""Finds what a model's PyTorch optimizers hold besides: parameters, copies of weights, and NaN.

No optimizer is known by name. This module looks through an optimizer's attributes and containers,
and through those of the optimizers inside it. A *role* is the path to some tensors without the
indices, such as ``("state", "exp_avg")``.
"""

import math
from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet, ref

from gradientmail.arithmetic.numpy.arrays import Values
from gradientmail.backend.torch.cuda import Reading, is_capturing
from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.backend.torch.names import Place
from gradientmail.backend.torch.refusals import storage_of
from gradientmail.backend.torch.samples import TENSORS, elements_in, elements_of, read_elements
from gradientmail.backend.torch.shards import local
from gradientmail.backend.torch.state import write
from gradientmail.events.reporting import logger
from gradientmail.utils.step_observer import StepObserver

type Role = tuple[object, ...]
type Pairs = list[tuple[Tensor, Tensor]]
"""Parameters, each with a tensor that an optimizer keeps for it."""

DEPTH = 6
"""A role has at most this many parts."""
NEAR = 0.7
"""A copy is at most this far from the weights, relative to their standard deviation."""
FEWEST_ELEMENTS = 16
"""Fewer elements are near each other by chance."""
SEARCHES = 64
"""Optimizers make their state late, so this many loads look for copies, and then one in as many."""

_watching: list[ref["Optimizers"]] = []


class _Comparison(NamedTuple):
    """Samples of a role's tensors, of their parameters, and of those at the start, if known."""

    copies: list[Reading]
    weights: list[Reading]
    initial: list[Tensor | None]

    def is_ready(self) -> bool:
        return all(map(Reading.is_ready, (*self.copies, *self.weights)))

    def is_near(self) -> bool:
        copies = list(map(elements_in, self.copies))
        now = list(map(elements_in, self.weights))
        initial = [new if old is None else old for old, new in zip(self.initial, now, strict=True)]
        return are_near(copies, now) or are_near(copies, initial)


class Optimizers:
    """The optimizers that train one model: those that were given, and those that have stepped."""

    def __init__(self, parameters: Iterable[Tensor] = (), *, follows_copies: bool = False) -> None:
        """Call it before the run's weights are loaded into ``parameters``."""
        self._parameters = {id(tensor): tensor for tensor in parameters}
        self._follows_copies = follows_copies
        sampled = _some(list(self._parameters.values())) if follows_copies else ()
        self._initial = {id(tensor): elements_of(tensor) for tensor in sampled}
        self._copies = WeakKeyDictionary[Any, set[Role]]()
        """For each optimizer, the roles that are copies of the weights."""
        self._compared = WeakKeyDictionary[Any, dict[Role, _Comparison]]()
        """For each optimizer, the latest samples of its other roles."""
        self._settings = WeakKeyDictionary[Any, list[dict[str, Any]]]()
        """For each optimizer and those inside it, its groups as they were at first."""
        self._stepped = WeakSet[Any]()
        self._loads = 0
        self.outside: list[Tensor] = []
        """The parameters that they train besides the model's, in their order."""
        self.loaded: dict[int, Values] = {}
        """By their place in ``outside``, the run's values for those that are not found yet."""

    def watch(self, given: Sequence[Any]) -> None:
        """Add the ``given`` optimizers now, and any other at its first step on the model.

        Only the given ones are hooked, if they train all parameters.
        """
        self._add(given, [])
        _watching.append(ref(self, _watching.remove))
        self._observer = StepObserver(before=self._before_step)
        hooked = []
        for optimizer in self._settings:
            with suppress(AttributeError):  # a wrapper, whose inner optimizer is hooked
                self._observer.hook(optimizer)
                hooked.append(optimizer)
        if self._parameters.keys() <= set(map(id, trained_by(hooked))):
            return
        self._observer.hook_all()
        if given:
            logger.info(
                "the model has trainable parameters that are in none of the session's optimizers, "
                "so it observes all optimizers. To avoid that, freeze them, or pass their optimizer"
            )

    def _add(self, optimizers: Sequence[Any], others: Sequence["Optimizers"]) -> None:
        """Add optimizers. The parameters that belong to ``others`` are not outside."""
        for optimizer in optimizers:
            self._copies[optimizer] = set()
            for inner in _nested(optimizer):
                self._settings.setdefault(inner, [dict(group) for group in inner.param_groups])
        trained = {id(tensor): tensor for tensor in trained_by(optimizers) if tensor.requires_grad}
        if trained.keys() & self._parameters.keys():  # otherwise they are master weights
            for owner in (self, *others):
                trained = {key: trained[key] for key in trained if key not in owner._parameters}  # noqa: SLF001
            self.outside += trained.values()
            self._parameters |= trained
        for index in self.loaded.keys() & range(len(self.outside)):
            write(Place("", "", {"": self.outside[index]}, ""), self.loaded.pop(index))

    def _before_step(self, optimizer: Any) -> None:
        """Before an optimizer's first step, replace the copies that it has of earlier weights."""
        if optimizer in self._stepped or is_capturing():
            return
        self._stepped.add(optimizer)
        if optimizer not in self._copies:
            if self._parameters.keys().isdisjoint(map(id, trained_by([optimizer]))):
                return
            self._add([optimizer], [each for other in _watching.copy() if (each := other())])
        samples = self._initial.items()
        if not all(torch.equal(old, elements_of(self._parameters[key])) for key, old in samples):
            for weight, copy in self._copies_in(searches=True):
                copy.copy_(weight)

    # Copies of the weights

    @contextmanager
    def following(self, written: Iterable[Tensor]) -> Generator[None]:
        """Move the copies of the ``written`` parameters by as much as the block moves those."""
        searches = self._loads < SEARCHES or not self._loads % SEARCHES
        self._loads += 1
        pairs = self._copies_in(searches=searches, only=set(map(id, written)))
        moved: Pairs = []
        try:
            for weight, copy in pairs:
                copy.sub_(weight.to(copy.device)).nan_to_num_(0.0, 0.0, 0.0)
                moved.append((weight, copy))
            yield
        finally:
            for weight, copy in moved:
                copy.add_(weight.to(copy.device))

    def _copies_in(self, *, searches: bool, only: set[int] | None = None) -> Pairs:
        """Pair this rank's part of each parameter with that of each of its copies."""
        found: dict[int, tuple[Tensor, Tensor]] = {}  # an inner optimizer shows a copy again
        for optimizer, roles in self._copies.items() if self._follows_copies else ():
            for role, pairs in self._roles(optimizer) if roles or searches else ():
                if searches and role not in roles and self._is_copy(optimizer, role, pairs):
                    roles.add(role)
                    logger.info(
                        "%s keeps a copy of the weights in %s, which follows the global weights "
                        "from now on. To turn that off, pass follow_copies=False",
                        type(optimizer).__name__,
                        ".".join(map(str, role)),
                    )
                if role in roles:
                    found |= {id(copy): (weight, copy) for weight, copy in pairs}
        chosen = (pair for pair in found.values() if only is None or id(pair[0]) in only)
        return [(local(weight).data, local(copy).data) for weight, copy in chosen]

    def _roles(self, optimizer: Any) -> Iterator[tuple[Role, Pairs]]:
        """Yield the roles whose tensors have the parameters' shapes: by key, or else by order."""
        own = trained_by([optimizer])
        has_masters = self._parameters.keys().isdisjoint(map(id, own))
        parameters = self._parameters.keys() | (() if has_masters else map(id, own))
        found = defaultdict[Role, list[tuple[Any, Tensor]]](list)
        for role, key, value in _contents(optimizer):
            is_float = isinstance(value, Tensor) and value.is_floating_point()
            if is_float and id(value) not in parameters:
                found[role].append((key, value))
        orders = own, [tensor for tensor in own if tensor.requires_grad], self._parameters.values()
        for role, entries in found.items():
            keys, tensors = zip(*entries, strict=True)
            for weights in (keys, *orders):
                pairs = (
                    zip(weights, tensors, strict=True) if shapes(weights) == shapes(tensors) else ()
                )
                if known := [pair for pair in pairs if id(pair[0]) in self._parameters]:
                    yield role, known
                    break

    def _is_copy(self, optimizer: Any, role: Role, pairs: Pairs) -> bool:
        """Whether a role's tensors are near their parameters, or near what those were at the start.

        Only the first answer for a role waits for a GPU. Later ones are from the last samples that
        have arrived.
        """
        pairs = [pair for pair in pairs if id(pair[0]) in self._initial] or list(_some(pairs))
        if any(storage_of(weight) == storage_of(copy) for weight, copy in pairs):
            return False
        compared = self._compared.setdefault(optimizer, {})
        earlier = compared.get(role)
        if earlier is not None and not earlier.is_ready():
            return False
        latest = compared[role] = _Comparison(
            copies=[read_elements(copy) for _, copy in pairs],
            weights=[read_elements(weight) for weight, _ in pairs],
            initial=[self._initial.get(id(weight)) for weight, _ in pairs],
        )
        return (latest if earlier is None or latest.is_ready() else earlier).is_near()

    # After a NaN

    def reset(self) -> bool:
        """Reset what is not finite in the optimizers; return whether there are any to reset."""
        for weight, copy in self._copies_in(searches=False):
            if not is_finite([copy]):
                copy.copy_(weight)
        for optimizer, first_settings in self._settings.items():
            _reset(optimizer, first_settings)
        return bool(self._settings)


def trained_by(optimizers: Iterable[Any]) -> list[Tensor]:
    """Return the parameters of all groups of the ``optimizers``."""
    groups = (group for optimizer in optimizers for group in getattr(optimizer, "param_groups", ()))
    return [tensor for group in groups for tensor in group["params"]]


def shapes(tensors: Iterable[object]) -> list[object]:
    """Return the shape of each tensor, and None for anything else."""
    return [getattr(tensor, "shape", None) for tensor in tensors]


def are_near(copies: Sequence[Tensor], weights: Sequence[Tensor]) -> bool:
    """Whether samples of tensors look like copies of samples of the weights."""
    if list(map(len, copies)) != list(map(len, weights)):
        return False
    distance = (torch.cat(list(copies)) - torch.cat(list(weights))).norm()
    spread = torch.cat([sample - sample.mean() for sample in weights])
    return len(spread) >= FEWEST_ELEMENTS and bool(distance < NEAR * spread.norm())


def is_finite(values: Iterable[object]) -> bool:
    """Whether the numbers, and this rank's part of the tensors, are readable and finite."""
    with suppress(Exception):  # a quantized tensor need not implement the check
        return all(map(_is_finite, values))
    return False


def _is_finite(value: Any) -> bool:
    if isinstance(value, Tensor) and value.is_floating_point():
        part = local(value)
        return bool((part.to_dense() if part.is_sparse else part).isfinite().all())
    return not isinstance(value, float) or math.isfinite(value)


def _some[T](items: Sequence[T]) -> Sequence[T]:
    return items[:: len(items) // TENSORS + 1]


def _contents(
    value: Any, role: Role = (), key: object = None, above: tuple[int, ...] = ()
) -> Iterator[tuple[Role, object, Any]]:
    """Yield each value inside an optimizer with its role, and the tensor that it is filed under."""
    if id(value) in above or len(role) > DEPTH:
        return
    above = (*above, id(value))
    if isinstance(value, (list, tuple)):
        for item in value:
            yield from _contents(item, role, key, above)
    elif isinstance(value, dict):
        is_list = key is None and all(isinstance(item, Tensor) for item in value.values())
        for name, item in list(value.items()):
            if isinstance(name, Tensor):
                yield from _contents(item, role, name, above)
            else:
                yield from _contents(item, role if is_list else (*role, name), key, above)
    else:
        yield role, key, value
        if isinstance(value, torch.optim.Optimizer) or len(above) == 1:
            yield from _contents(vars(value), role, None, above)


def _nested(optimizer: Any) -> set[Any]:
    """The optimizer, and those inside it."""
    values = (value for *_, value in _contents(optimizer))
    return {value for value in values if isinstance(value, torch.optim.Optimizer)}


def _reset(optimizer: Any, first_settings: Sequence[dict[str, Any]]) -> None:
    """Delete each parameter's spoiled state, so that the next step makes it anew.

    Adagrad makes its state only once, and a CUDA graph keeps using the tensors that it has
    captured. Their state is set to zero instead. A group's spoiled numbers get their first values,
    and any other tensor gets zeros where it is not finite.
    """
    for index, group in enumerate(optimizer.param_groups):
        first = first_settings[index] if index < len(first_settings) else {}
        for name, value in group.items():
            if isinstance(value, float) and not math.isfinite(value):
                group[name] = first.get(name, 0.0)
        for parameter in group["params"]:
            state = [value for *_, value in _contents(optimizer.state.get(parameter, {}))]
            if is_finite(state):
                continue
            if group.get("capturable") or isinstance(optimizer, torch.optim.Adagrad):
                for tensor in filter(torch.is_tensor, state):
                    tensor.zero_()
            else:
                del optimizer.state[parameter]
    for *_, value in _contents(optimizer):
        is_plain = type(local(value)) is Tensor and value.layout == torch.strided
        if is_plain and not is_finite([value]):
            local(value).data.nan_to_num_(0.0, 0.0, 0.0)
