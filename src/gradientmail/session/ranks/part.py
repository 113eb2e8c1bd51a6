"""One rank's part of the model, and the methods that a node's first rank calls on it remotely."""

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple, cast

from gradientmail.backend.base import Array, Sums
from gradientmail.backend.pieces import Piece
from gradientmail.backend.state import State
from gradientmail.backend.torch.backend import TorchBackend
from gradientmail.backend.torch.module import ModuleParameters
from gradientmail.backend.torch.shards import resharding
from gradientmail.events import Callback, Event, log_events
from gradientmail.events.reporting import EventEmitter
from gradientmail.features.metrics.sums import add_metrics
from gradientmail.node.arguments import Binding, bound
from gradientmail.session.ranks.layout import Hop, Layout, RankPieces
from gradientmail.session.ranks.link import Link, Transfer
from gradientmail.utils.schema import BITS
from gradientmail.utils.slices import locate

ALIGNMENT = 64
"""Pieces in one buffer begin at multiples of this many bytes."""

type Arrays = Mapping[str, Array]
type Slots = dict[tuple[str, Piece], Array]
"""Contiguous host tensors that hold one piece each, by tensor name and piece."""


class Order(NamedTuple):
    """A remote call of a ``Part`` method, which a node's first rank sends to the other ranks.

    Each of them answers with the result or the error.
    """

    method: Callable[..., Any]
    arguments: tuple[Any, ...]
    unused: list[int]
    """The ranks may now release the snapshots and staged commits that have these numbers."""


class _Snapshot(NamedTuple):
    """A copy of this rank's shards in host memory, until the first rank has gathered it."""

    hops: list[Hop]
    slots: Slots
    ready: Callable[[], None]
    sums: Sums


class Part:
    """The tensor shards that this rank holds, and their copies in transit between ranks.

    The node's first rank, the leader, calls these methods on all ranks (``Order``). Some take
    ``whole``, the host arrays of the whole tensors, which only the leader passes.
    """

    own: ModuleParameters
    signal: int | None = None

    def __init__(
        self, link: Link, model: object, binding: Binding, callbacks: Iterable[Callback]
    ) -> None:
        """Do not check the model yet. ``bind`` does that, and its errors reach all ranks."""
        self._link = link
        self._model = model
        self._binding = binding
        if not link.is_leader:
            callbacks = [callback for callback in callbacks if callback is not log_events]
        self._emit = EventEmitter(tuple(callbacks), logs=link.is_leader)
        self.backend = TorchBackend()
        self.reshard = resharding(model)
        self._layout = Layout({})
        self._pieces: Mapping[str, Piece] = {}
        self._dtypes: Mapping[str, str] = {}
        self._sums: dict[str, tuple[Any, int]] = {}
        self._snapshots: dict[int, _Snapshot] = {}
        self._staged: dict[int, Arrays] = {}

    def note(self, metrics: Mapping[str, object]) -> None:
        """Add this rank's metrics of one step to the sums for the next snapshot."""
        add_metrics(self.own, self._sums, metrics)

    def forget(self, numbers: Iterable[int]) -> None:
        """Release these snapshots and commits."""
        for number in numbers:
            self._snapshots.pop(number, None)
            self._staged.pop(number, None)

    def release(self) -> None:
        """Release all copies."""
        self._snapshots.clear()
        self._staged.clear()
        self.backend.pool().trim()

    def release_model(self) -> None:
        """Drop the model. It fills a device, and its wrapper may keep a process group alive."""
        self._model = None
        self._binding = Binding()
        self.reshard = lambda: None
        if hasattr(self, "own"):
            self.own.release_model()

    # Orders on the training thread

    def bind(self) -> None:
        """Find the exchanged tensors of the model."""
        self.own = cast("ModuleParameters", bound(self.backend, self._model, self._binding))

    def call(self, method: str, *arguments: object) -> Any:
        """Call a method of ``ModuleParameters`` on this rank's model."""
        return getattr(self.own, method)(*arguments)

    def read_state(self, names: Collection[str]) -> State:
        """Help to gather these tensors. Only the leader returns them."""
        state = self.own.read_state(names)
        return state if self._link.is_leader else {}

    def describe(self) -> RankPieces:
        """The exchanged tensors, and this rank's piece of each."""
        self._pieces = self.own.pieces()
        self._dtypes = {spec.name: spec.dtype for spec in self.own.schema}
        return RankPieces(self._link.members.ranks[self._link.index], self.own.schema, self._pieces)

    def adopt(self, layout: Layout) -> None:
        """Store the layout of all ranks' pieces."""
        self._layout = layout

    def emit(self, event: Event) -> None:
        """Call this rank's callbacks. Only the leader logs."""
        self._emit(event)

    def capture(
        self, number: int, names: Sequence[str], is_snapshot: bool, whole: Arrays | None = None
    ) -> list[str]:
        """Begin to copy this rank's pieces to host memory; return the names of its metrics."""
        hops = list(self._layout.gathering(names, self._link.index))
        # An empty piece costs nothing, and its rank may have to help to gather that tensor.
        empty = [name for name in names if 0 in self._piece(name).shape]
        given = [hop.name for hop in hops] + empty if whole is None else names
        slots = self._slots([(name, self._piece(name)) for name in given], whole)
        arrays = {name: slot for (name, _), slot in slots.items()}
        if is_snapshot:
            ready, sums = self.own.snapshot(arrays, self._sums)
            self._sums.clear()
        else:
            ready = self.own.capture(arrays)
            sums = dict[str, tuple[Any, int]]()
        self._snapshots[number] = _Snapshot(hops, slots, ready, sums)
        return list(sums)

    def apply(self, number: int, mixing: float) -> None:
        """Write this rank's pieces of the staged commit ``number`` into its model."""
        self.own.apply(self._staged[number], mixing=mixing)

    def carry_over(self, number: int, origin: int, share: float) -> bool:
        """Write the staged commit ``number``, plus ``share`` of the progress since ``origin``."""
        return self.own.carry_over(self._staged[number], self._staged[origin], share)

    # Orders in the background

    def gather(self, number: int, whole: Arrays | None = None) -> Sums:
        """Gather a captured snapshot into ``whole``; return this rank's sums of metrics."""
        hops, slots, ready, sums = self._snapshots.pop(number)
        ready()
        if whole is not None:
            slots |= self._slots([(hop.name, hop.piece) for hop in hops], whole)
        self._move(hops, slots)
        for view, slot in _strided(slots, whole):
            view.copy_(slot)
        return {name: (float(total), count) for name, (total, count) in sums.items()}

    def scatter(self, number: int, names: Sequence[str], whole: Arrays | None = None) -> None:
        """Stage this rank's pieces of ``whole``."""
        hops = list(self._layout.scattering(names, self._link.index))
        own = [(name, self._piece(name)) for name in names]
        routed = [(hop.name, hop.piece) for hop in hops]
        slots = self._slots(own + routed, whole)
        for view, slot in _strided(slots, whole):
            slot.copy_(view)
        self._move(hops, slots)
        self._staged[number] = self.own.stage({name: slots[name, piece] for name, piece in own})

    def ping(self) -> int | None:
        """The ``stop_on`` signal that this rank got. The answer also shows that it is alive."""
        return self.signal

    def _piece(self, name: str) -> Piece:
        """This rank's piece of a tensor or of a slice."""
        tensor, rows = locate(name, self._pieces)
        return self._pieces[tensor].within(rows)

    def _dtype(self, name: str) -> str:
        tensor, _ = locate(name, self._dtypes)
        return self._dtypes[tensor]

    def _move(self, hops: Iterable[Hop], slots: Slots) -> None:
        self._link.background.move(
            [Transfer(hop.tag, slots[hop.name, hop.piece], hop.source, hop.target) for hop in hops]
        )

    def _slots(self, keys: Sequence[tuple[str, Piece]], whole: Arrays | None) -> Slots:
        """A slot for each key: a view of ``whole`` if that is contiguous, else new memory.

        All new slots share one buffer.
        """
        views = {(name, piece): piece.of(whole[name]) for name, piece in keys if whole}
        slots = {key: view for key, view in views.items() if view.is_contiguous()}
        sizes = {
            (name, piece): math.prod(piece.shape) * BITS[self._dtype(name)] // 8
            for name, piece in keys
            if (name, piece) not in slots
        }
        aligned_sizes = (math.ceil(size / ALIGNMENT) * ALIGNMENT for size in sizes.values())
        *starts, end = accumulate(aligned_sizes, initial=0)
        buffer = self.backend.pool().take(end) if end else memoryview(b"")
        for ((name, piece), size), start in zip(sizes.items(), starts, strict=True):
            memory = buffer[start : start + size]
            slots[name, piece] = self.backend.array(memory, self._dtype(name), piece.shape)
        return slots


def _strided(slots: Slots, whole: Arrays | None) -> list[tuple[Array, Array]]:
    """The views of ``whole`` that are not contiguous, each with the slot that stands in for it."""
    if not whole:
        return []
    pairs = ((piece.of(whole[name]), slot) for (name, piece), slot in slots.items())
    return [(view, slot) for view, slot in pairs if not view.is_contiguous()]
