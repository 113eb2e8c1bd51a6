"""Tells a stream that draws its examples at random from one that only shuffles or augments them.

Both depend on the global generators. But a *random* stream depends on nothing else: when the
generators are put back into an earlier state, it yields the same example again. A shuffle buffer
yields another. So the batches of a random stream can be skipped without generating them.
"""

import copy
import itertools
import sys
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from gradientmail.features.sharding.contents import digest
from gradientmail.features.sharding.example_values import is_array
from gradientmail.features.sharding.generators import RandomScope, global_generators
from gradientmail.features.sharding.parts import MOST_ITEMS, members_of, parts_of
from gradientmail.features.sharding.passes import END

TESTED_BATCHES = 32
"""A stream must repeat itself this far on, since it may take many crops from each file in turn."""


@dataclass(slots=True)
class StreamHistory:
    """What a node knows of the streams that it has opened in its session."""

    is_random: dict[str, bool | None] = field(default_factory=dict)
    """The result of each stream's test, by its cursor; None if there has been no test."""
    closed_iterators: Counter[str] = field(default_factory=Counter)
    """How many generators of each function it has finished reading."""


class RandomTest:
    """Finds out whether a stream is random, without changing the order that the nodes share.

    A stream that can be restarted is tested by ``decide``, on an iterator of its own. A generator
    can be tested only while it is read, so every node does that at the same batch.
    """

    def __init__(self, source: Any, batcher: Any, agree: Callable[[bool], bool]) -> None:
        """``source`` yields the examples, and ``batcher`` is its ``DataLoader``, or else None.

        ``agree`` turns this rank's result into that of the node. All ranks call it together.
        """
        self.is_random: bool | None = None
        """None while that is unknown."""
        self._source = source
        self._batcher = batcher
        self._is_generator = batcher is None and isinstance(source, Iterator)
        self._agree = agree
        self._draws: bool | None = None
        """Whether the second batch has used a global generator. The first may set a pass up."""
        self._first_states = {id(part): _state_of(part) for part in parts_of(source)[1:]}

    def watched(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield the ``batches`` of a pass, and note what the test needs."""
        if self._draws is None and self.is_random is None:
            yield from itertools.islice(batches, 1)
            before = RandomScope(global_generators())
            states = _global_states()
            if (second := next(batches, END)) is END:
                return
            self._draws = _global_states() != states
            expected = digest(second) if self._draws and self._is_generator else None
            yield second
            if self._is_generator:
                yield from itertools.islice(batches, TESTED_BATCHES - 1)
                yield from self._replaying(batches, before, expected)
        yield from batches

    def _replaying(
        self, batches: Iterator[Any], before: RandomScope, expected: str | None
    ) -> Iterator[Any]:
        """Draw one batch with the generators of ``before``, and compare its digest."""
        with (before if self._draws else RandomScope([])).entered():
            drawn = list(itertools.islice(batches, 1))
        self.is_random = self._agree(bool(drawn and expected) and digest(drawn[0]) == expected)
        if self.is_random:  # the repeat is needed only to give a finite generator its length
            yield from batches
        yield from drawn

    def decide(self) -> None:
        """Test a stream that can be restarted, if it has been ``watched`` for two batches."""
        if self.is_random is None and self._draws is not None and not self._is_generator:
            self.is_random = self._agree(self._passes_test())

    def _passes_test(self) -> bool:
        batcher = self._batcher
        examples = TESTED_BATCHES * (getattr(batcher, "batch_size", None) or 1)
        try:
            if batcher is not None and batcher.num_workers:
                return _is_random_in_workers(batcher, examples)
            return bool(self._draws) and self._is_unchanged() and _repeats(self._source, examples)
        except Exception:  # the stream may allow only one iterator at a time
            return False

    def _is_unchanged(self) -> bool:
        """Whether reading has left the stream's parts as they were, or has only opened arrays.

        Otherwise a second iterator may disturb the first, as by shuffling a list in place.
        """
        states = self._first_states
        return all(
            _state_of(part) == states[id(part)] if id(part) in states else is_array(part)
            for part in parts_of(self._source)[1:]
        )


def _global_states() -> list[str]:
    return [generator.state_text() for generator in global_generators()]


def _state_of(part: Any) -> object:
    """Return a value that changes when a counter in ``part`` does, or the order of its items."""
    numpy = sys.modules.get("numpy")
    if numpy and isinstance(part, numpy.ndarray):
        return part.flat[:MOST_ITEMS].tobytes()
    is_container = type(part) in (list, deque, set)
    members = list(itertools.islice(part, MOST_ITEMS)) if is_container else members_of(part)
    return [member if type(member) is int else id(member) for member in members]


def _repeats(source: Iterable[Any], examples: int) -> bool:
    """Whether a new pass yields only one example, if the generators are reset before each.

    The attributes of ``source``, such as its count of epochs, are restored afterwards.
    """
    attributes = getattr(source, "__dict__", {})
    saved = attributes.copy()
    try:
        digests = itertools.islice(_digests_in_one_state(source), examples)
        first, second = itertools.islice(digests, 2)
        return first == second and all(other == first for other in digests)
    finally:
        for name in attributes.keys() - saved.keys():
            del attributes[name]
        attributes.update(saved)


def _digests_in_one_state(source: Iterable[Any]) -> Iterator[str]:
    scope = RandomScope(global_generators())
    iterator = itertools.chain.from_iterable([source])  # ``__iter__`` may draw or seed, too
    while True:
        with copy.copy(scope).entered():
            example = next(iterator, END)
        if example is END:
            return
        yield digest(example)


def _is_random_in_workers(loader: Any, examples: int) -> bool:
    """Test the stream in a worker, and whether ``worker_init_fn`` lets its seeds be changed."""
    torch = sys.modules["torch"]

    def in_worker(seed: int, collate: Callable[[object], object]) -> object:
        single = torch.utils.data.DataLoader(
            loader.dataset,
            batch_size=None,
            collate_fn=collate,
            num_workers=1,
            prefetch_factor=1,
            worker_init_fn=loader.worker_init_fn,
            multiprocessing_context=loader.multiprocessing_context,
            generator=torch.Generator().manual_seed(seed),
        )
        return next(iter(single))

    first = in_worker(0, partial(_digest_if_random, examples, iter([True])))
    return bool(first) and first != in_worker(1, digest)


def _digest_if_random(examples: int, is_first: Iterator[bool], example: object) -> str:
    """In a worker, return the digest of the first ``example``; empty if the test fails."""
    dataset = sys.modules["torch"].utils.data.get_worker_info().dataset
    is_wanted = next(is_first, False)  # the worker also prefetches the second
    return digest(example) if is_wanted and _repeats(dataset, examples) else ""
