"""Gives a script with a fixed seed its own order of the data, in a loop or in a trainer."""

import random
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from contextlib import ExitStack
from typing import Any


def reseed(loaders: Iterable[object], seed: int, step: int, undo: ExitStack) -> None:
    """Shift the seeds of the global generators, and of the loaders and their samplers, by ``seed``.

    Ranks whose seeds were equal, or different, stay so. A generator is also shifted by ``step``, so
    that a resumed trainer does not draw the same again. A sampler's seed is not, so that the
    trainer finds its place in the epoch; ``undo`` restores it for the next training.
    """
    random.seed(random.getrandbits(32) + seed + step)
    if numpy := sys.modules.get("numpy"):
        numpy.random.seed((int(numpy.random.randint(2**31)) + seed + step) % 2**32)
    if torch := sys.modules.get("torch"):
        torch.manual_seed((torch.initial_seed() + seed + step) % 2**63)
    for part in _with_samplers(loaders):
        if torch and isinstance(generator := getattr(part, "generator", None), torch.Generator):
            generator.manual_seed((generator.initial_seed() + seed + step) % 2**63)
        for name in ("seed", "initial_seed"):
            if type(old := getattr(part, "__dict__", {}).get(name)) is int:
                undo.callback(setattr, part, name, old)
                setattr(part, name, (old + seed) % 2**31)


def batches[T](
    loader: Iterable[T], seed: int, epochs: Iterable[int], is_stopping: Callable[[], bool]
) -> Iterator[T]:
    """Go through ``loader`` once for each number in ``epochs``, until ``is_stopping``."""
    with ExitStack() as undo:
        reseed([loader], seed, 0, undo)
        for passes, epoch in enumerate(epochs):
            if is_stopping():
                return
            is_empty = True
            for batch in _in_epoch(loader, seed, epoch):
                yield batch
                is_empty = False
                if is_stopping():
                    return
            if is_empty and not is_stopping():
                raise ValueError(
                    f"the loader, a {type(loader).__name__}, "
                    + (_USED_UP if passes or isinstance(loader, Iterator) else _EMPTY)
                )


_EMPTY = "has no batches: check its data, and its batch size if it drops a short last batch"
_USED_UP = (
    "is used up before the run's end. Pass what can start again, such as a DataLoader, a list, or "
    "an object whose __iter__ is a generator"
)


def _in_epoch[T](loader: Iterable[T], seed: int, epoch: int) -> Iterable[T]:
    if isinstance(loader, Sequence):
        order = random.Random(f"{seed} {epoch}").sample(range(len(loader)), len(loader))
        return (loader[index] for index in order)
    for part in _with_samplers([loader]):
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)
    stream: Any = getattr(loader, "dataset", loader)
    if (
        isinstance(stream, Iterable)
        and not isinstance(stream, Sized)
        and hasattr(stream, "set_epoch")
    ):
        stream.set_epoch((seed + epoch) % 2**31)  # it shuffles itself, by a seed of its own
    return loader


def _with_samplers(loaders: Iterable[object]) -> Iterable[Any]:
    """The loaders and the samplers inside them, each once."""
    found, waiting = dict[int, object](), list(loaders)
    while waiting:
        if (part := waiting.pop()) is not None and id(part) not in found:
            found[id(part)] = part
            waiting += (getattr(part, name, None) for name in ("sampler", "batch_sampler"))
    return found.values()
