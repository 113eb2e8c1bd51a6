"""Saves, restores and reseeds the random generators of Python, NumPy and PyTorch.

Dropout should differ between nodes, so each node shifts the script's seeds. The data order should
not, so samplers and streams run in a ``RandomScope`` that has the same seed on all nodes.
"""

import random
import sys
import zlib
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

SEEDS = 2**32
"""NumPy takes no larger seed."""


class Rng(NamedTuple):
    """A random generator of any library."""

    get_state: Callable[[], Any]
    set_state: Callable[[Any], object]
    seed: Callable[[int], object]
    fingerprint: Callable[[], int]
    """Returns a number that is equal for generators with the same seed."""

    def shift(self, shift: int) -> None:
        """Reseed with an offset. Equal generators stay equal, and different ones stay different."""
        self.seed((self.fingerprint() + shift) % SEEDS)

    def state_text(self) -> str:
        """Return the state as text that can be compared."""
        state = self.get_state()
        return repr(state.tolist() if hasattr(state, "tolist") else state)


def _python(generator: Any) -> Rng:
    def fingerprint() -> int:
        return hash(generator.getstate()[1])

    return Rng(generator.getstate, generator.setstate, generator.seed, fingerprint)


def _numpy_legacy(generator: Any) -> Rng:
    def fingerprint() -> int:
        return zlib.crc32(repr(generator.get_state()).encode())

    return Rng(generator.get_state, generator.set_state, generator.seed, fingerprint)


def _numpy(bits: Any) -> Rng:
    def seed(number: int) -> None:
        bits.state = type(bits)(number).state

    def fingerprint() -> int:
        return zlib.crc32(repr(bits.state).encode())

    return Rng(lambda: bits.state, partial(setattr, bits, "state"), seed, fingerprint)


def _torch(generator: Any) -> Rng:
    return Rng(
        generator.get_state, generator.set_state, generator.manual_seed, generator.initial_seed
    )


def global_generators() -> list[Rng]:
    """Return the global CPU generators of the libraries that are already imported."""
    found = [_python(random)]
    if numpy := sys.modules.get("numpy"):
        found.append(_numpy_legacy(numpy.random))
    if torch := sys.modules.get("torch"):
        found.append(_torch(torch.default_generator))
    return found


def generators_of(parts: Sequence[Any]) -> list[Rng]:
    """Return the distinct generators among the parts of a sampler or a data set."""
    numpy = sys.modules.get("numpy")
    torch = sys.modules.get("torch")
    found = list[Rng]()
    for part in {id(part): part for part in parts}.values():
        if type(part) is random.Random:
            found.append(_python(part))
        elif numpy and isinstance(part, numpy.random.RandomState):
            found.append(_numpy_legacy(part))
        elif numpy and isinstance(part, numpy.random.Generator):
            found.append(_numpy(part.bit_generator))
        elif torch and isinstance(part, torch.Generator):
            found.append(_torch(part))
    return found


class RandomScope:
    """Gives some random generators separate states within a block, like ``fork_rng``.

    The states persist from one ``entered`` block to the next, and code outside does not see them.
    """

    def __init__(self, generators: Sequence[Rng]) -> None:
        self._generators = generators
        self._states = self._read()

    @contextmanager
    def entered(self) -> Generator[None]:
        """Swap in this scope's generator states, and swap them out again on exit."""
        outside = self._read()
        try:
            self._write(self._states)
            yield
        finally:
            self._states = self._read()
            self._write(outside)

    def _read(self) -> list[Any]:
        return [generator.get_state() for generator in self._generators]

    def _write(self, states: Sequence[Any]) -> None:
        for generator, state in zip(self._generators, states, strict=True):
            generator.set_state(state)


def shift_global_seeds(shift: int) -> None:
    """Shift the generators that dropout and augmentation use.

    Seeds are shifted and not set, so that ranks whose seeds were equal, or different, stay so.
    """
    random.seed(random.getrandbits(32) + shift)
    if numpy := sys.modules.get("numpy"):
        numpy.random.seed((int(numpy.random.randint(2**31)) + shift) % SEEDS)
    if torch := sys.modules.get("torch"):
        devices = [device for device in (torch.cuda, torch.xpu) if device.is_initialized()]
        for generator in (torch.default_generator, *devices):
            generator.manual_seed((generator.initial_seed() + shift) % 2**63)
        if torch.backends.mps.is_available():  # its seed cannot be read
            torch.mps.manual_seed(torch.initial_seed())
