"""Cuts an outer step into parts, so that finished parts are hashed while the next is computed."""

from collections import deque
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from gradientmail.algorithm.outer import OuterStep, Transition, outer_steps
from gradientmail.algorithm.precision import Take, outer_specs, theta_is_master, update_specs
from gradientmail.backend.base import Backend
from gradientmail.schema import TensorSpec

PART = 2**23
"""A part has about this many elements. That is enough to outweigh the cost of a thread switch, and
small compared with a fragment."""

type Range = tuple[TensorSpec, int, int]
"""A parameter, and the start and stop of a range of its elements."""


@dataclass(frozen=True, slots=True)
class Part:
    """One part of an outer step."""

    write: Callable[[], tuple[str, ...]]
    """Computes the part; returns the names of the parameters that it clamped."""
    written: Mapping[str, Mapping[str, int]]
    """How many of a tensor's elements are complete after this part, by payload and tensor name.

    The payloads are ``theta``, ``outer`` and ``update``. Each has its own mapping, because a
    parameter in ``theta`` may have the same name as a tensor of quantization scales in ``update``.
    """


class OuterParts:
    """The parts of an outer step. Run ``moves``, then ``follows``, each once and in order.

    Drop each part after it has run, to release its arrays.
    """

    def __init__(
        self,
        trained: OuterStep,
        averaged: Container[str],
        backend: Backend,
        specs: Sequence[TensorSpec],
        change: Transition,
        take: Take,
    ) -> None:
        """``specs`` are the fragment's tensors. ``trained`` moves those that are not averaged."""
        self.beyond: set[str] = set()
        """The names of the parameters clamped so far. The caller adds each part's result."""
        self.moves: deque[Part] = deque()
        """The parts that write masters and momenta. If theta is the master, they write theta."""
        self.follows: deque[Part] = deque()
        """The parts that write the update, and theta if it is not the master."""
        dtype = trained.commit_dtype
        moved = replace(change, deltas={})  # lets the deltas be released before ``follows`` run
        for outer, those in outer_steps(trained, specs, averaged):
            move = partial(_move, outer, backend, change)
            follow = partial(outer.follow, backend, change=moved, beyond=self.beyond, take=take)
            for some in _some_at_a_time(those):
                for ranges in _cut(some):
                    self.moves.append(Part(partial(move, ranges), _moved(ranges, dtype)))
                if written := _followed(some, dtype):
                    self.follows.append(Part(partial(follow, some), written))


def _move(
    outer: OuterStep, backend: Backend, change: Transition, ranges: Sequence[Range]
) -> tuple[str, ...]:
    """Run ``outer.move`` on several whole tensors, or on a range of one tensor."""
    spec, start, stop = ranges[0]
    if stop - start < spec.count:
        change = change.part(backend, spec.name, start, stop)
    return outer.move(backend, [spec for spec, _, _ in ranges], change)


def _moved(ranges: Sequence[Range], commit_dtype: str | None) -> dict[str, dict[str, int]]:
    """The ``Part.written`` of a part that runs ``OuterStep.move`` on ``ranges``."""
    outer: dict[str, int] = {}
    theta: dict[str, int] = {}
    for spec, _, stop in ranges:
        outer |= {one.name: stop for one in outer_specs([spec], commit_dtype=commit_dtype)}
        if theta_is_master(spec, commit_dtype):
            theta[spec.name] = stop
    return _without_empty(outer=outer, theta=theta)


def _followed(specs: Sequence[TensorSpec], commit_dtype: str | None) -> dict[str, dict[str, int]]:
    """The ``Part.written`` of a part that runs ``OuterStep.follow`` on ``specs``.

    It has no entry for a tensor whose theta is the master.
    """
    theta = {spec.name: spec.count for spec in specs if not theta_is_master(spec, commit_dtype)}
    update = {one.name: one.count for one in update_specs(specs, commit_dtype)}
    return _without_empty(theta=theta, update=update)


def _without_empty(**written: dict[str, int]) -> dict[str, dict[str, int]]:
    return {payload: counts for payload, counts in written.items() if counts}


def _some_at_a_time(specs: Sequence[TensorSpec]) -> Iterator[list[TensorSpec]]:
    """Yield the tensors in order, in groups. All but the last have ``PART`` elements or more."""
    some: list[TensorSpec] = []
    count = 0
    for spec in specs:
        some.append(spec)
        count += spec.count
        if count >= PART:
            yield some
            some = []
            count = 0
    if some:
        yield some


def _cut(specs: Sequence[TensorSpec]) -> Iterator[list[Range]]:
    """Yield all small tensors as one part, then each large one in ranges of ``PART`` elements."""
    small: list[Range] = [(spec, 0, spec.count) for spec in specs if spec.count <= PART]
    if small:
        yield small
    for spec in specs:
        if spec.count > PART:
            for start in range(0, spec.count, PART):
                yield [(spec, start, min(start + PART, spec.count))]
