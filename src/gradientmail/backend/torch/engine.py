"""Reads and writes a model that DeepSpeed trains.

ZeRO 3 *partitions* each parameter: a rank holds a range of the flat elements, not a rectangle. So
the first rank stands for the whole tensor. To read or write one, all ranks gather it, the first
copies it from or to the host, and all partition it again before they turn to the next.
"""

import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, override

from gradientmail.arithmetic.numpy.arrays import Values
from gradientmail.backend.base import Array
from gradientmail.backend.pieces import Piece
from gradientmail.backend.state import State
from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.backend.torch.masters import move_masters
from gradientmail.backend.torch.module import ModuleParameters
from gradientmail.backend.torch.shards import is_partitioned, whole_shape
from gradientmail.backend.torch.zero import check_engine
from gradientmail.utils.slices import locate

type Arrays = Mapping[str, Array]

NOTHING = Piece(offsets=(0,), shape=(0,))
"""The piece of a partitioned parameter on every rank but the first."""


class EngineParameters(ModuleParameters):
    """Reads and writes the tensors of a model that is or holds DeepSpeed ``engines``.

    All ranks must read and write together, with arrays of the same names.
    """

    def __init__(self, model: Any, engines: list[Any]) -> None:
        """Raise ``ValueError`` if the model cannot be exchanged."""
        for engine in engines:
            check_engine(engine)
        self._engines = engines
        self._is_first_rank = torch.distributed.get_rank() == 0
        super().__init__(model)

    @override
    def _check_masters(self) -> None:
        """Nothing is hidden: ``move_masters`` finds them."""

    @override
    def add_optimizers(self, optimizers: Sequence[Any], *, follows_copies: bool) -> None:
        """Leave the master weights to ``move_masters``."""
        super().add_optimizers(optimizers, follows_copies=False)

    @override
    def read_state(self, names: Collection[str]) -> State:
        found: dict[str, Values] = {}
        for name in self._gathered_state(names, modifier_rank=None):
            found |= super().read_state([name])
        return found

    @override
    def write_state(self, state: State) -> None:
        for name in self._gathered_state(state, modifier_rank=0):
            super().write_state({name: state[name]})

    def _gathered_state(
        self, names: Collection[str], *, modifier_rank: int | None
    ) -> Iterator[str]:
        """Yield each name while that tensor of the state is whole."""
        places = self._state()
        self._end_prefetches()
        for name in sorted(places.keys() & names):
            tensor = places[name].tensor
            partitioned = [tensor] if is_partitioned(tensor) else []
            with sys.modules["deepspeed"].zero.GatheredParameters(partitioned, modifier_rank):
                yield name

    @override
    def release_model(self) -> None:
        super().release_model()
        self._engines = list[Any]()

    @override
    def pieces(self) -> dict[str, Piece]:
        pieces = super().pieces()
        for name, parameter in self._partitioned(pieces).items():
            shape = whole_shape(parameter)
            pieces[name] = Piece((0,) * len(shape), shape) if self._is_first_rank else NOTHING
        return pieces

    @override
    def stage(self, arrays: Arrays) -> Arrays:
        """Leave partitioned tensors on the host. The first rank would hold them for all ranks."""
        return {**arrays, **super().stage(self._replicated(arrays))}

    @override
    def capture(self, arrays: Arrays) -> Callable[[], None]:
        capture = super().capture

        def read(name: str) -> None:
            wait_for_copy = capture({name: arrays[name]})
            wait_for_copy()  # the gathered tensor is freed next

        self._gather_each(arrays, read, modifier_rank=None)
        return capture(self._replicated(arrays))

    @override
    def apply(self, staged: Arrays, *, mixing: float = 0.0) -> None:
        apply = super().apply
        self._write(staged, lambda arrays: apply(arrays, mixing=mixing))

    @override
    def carry_over(self, staged: Arrays, origin: Arrays, share: float) -> bool:
        carry_over = super().carry_over
        self._write(staged, lambda arrays: carry_over(arrays, origin, share))
        return True

    def _write(self, staged: Arrays, write: Callable[[Arrays], object]) -> None:
        """Give all of ``staged`` to ``write``, part by part, and let the masters follow."""
        write(self._replicated(staged))
        self._gather_each(staged, lambda name: write({name: staged[name]}), modifier_rank=0)
        written = {locate(name, self._shapes)[0] for name in staged} & self._parameters.keys()
        if written:
            move_masters(self._engines, (self._parameters[name] for name in sorted(written)))

    def _gather_each(
        self, arrays: Arrays, use: Callable[[str], object], *, modifier_rank: int | None
    ) -> None:
        """Make each partitioned tensor whole in turn, while the first rank calls ``use(name)``.

        With a ``modifier_rank``, what that rank has written reaches all partitions.
        """
        partitioned = self._partitioned(arrays)
        if not partitioned:
            return
        self._end_prefetches()
        gathered = sys.modules["deepspeed"].zero.GatheredParameters
        for name, parameter in partitioned.items():
            with gathered(parameter, modifier_rank=modifier_rank):
                if self._is_first_rank:
                    use(name)

    def _end_prefetches(self) -> None:
        """End the prefetches that an evaluation leaves under way, as those cannot be gathered."""
        for engine in self._engines:
            if engine.zero_optimization_partition_weights():
                # The engine's method of this name also collects garbage and empties CUDA's cache.
                engine.optimizer.empty_partition_cache()

    def _partitioned(self, named: Mapping[str, object]) -> dict[str, Tensor]:
        """The partitioned parameters that these tensors and slices belong to, sorted by name."""
        tensors = {name: self._whole(locate(name, self._shapes)[0]) for name in sorted(named)}
        return {name: tensor for name, tensor in tensors.items() if is_partitioned(tensor)}

    def _replicated(self, arrays: Arrays) -> Arrays:
        """The arrays of the tensors that every rank holds whole."""
        partitioned = self._partitioned(arrays)
        return {name: array for name, array in arrays.items() if name not in partitioned}
