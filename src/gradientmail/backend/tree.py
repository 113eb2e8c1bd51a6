"""``Tree``, which holds a JAX model for a session. This module does not import JAX.

A session loads global weights when it joins, in ``step``, in ``close`` and in ``align``. One holder
serves all four, and notices if the loop discards them. A loop could silently ignore a return value.
"""

from dataclasses import dataclass
from typing import Any


@dataclass(slots=True)
class Cell:
    """The state that a ``Tree`` shares with the JAX backend: the pytree, and if it was read."""

    value: Any
    is_unread: bool = False
    """The value holds a commit that the user's loop has not read."""
    was_overwritten: bool = False
    """The user's loop has replaced a value without reading the commit in it."""


class Tree[T]:
    """Holds a JAX pytree, so that a session can replace its arrays.

    Read ``value`` before each training step, and assign the result to it. The floating-point arrays
    are exchanged under their dotted paths, such as ``layers.0.weight``. Other arrays are copied
    from one node if they change. Integer scalars, random keys and optax's state stay local.

    Args:
        value: any pytree, such as a dict, an Equinox module or a ``TrainState``. Or a Flax NNX
            module, which needs a ``Tree`` only for the filters.
        trained: the arrays to exchange: a regular expression that is searched in their names, or
            an NNX filter. Default: all but the buffers; of NNX variables, each ``nnx.Param``.
        buffers: a filter of the same kind, for the statistics that the nodes average.
            Default: ``"batch_stats"``; of NNX variables, each ``nnx.BatchStat``.

    """

    def __init__(self, value: T, *, trained: object = None, buffers: object = None) -> None:
        self.cell = Cell(value)
        self.trained = trained
        self.buffers = buffers

    @property
    def value(self) -> T:
        """The pytree, with the commits that have arrived."""
        self.cell.is_unread = False
        return self.cell.value

    @value.setter
    def value(self, value: T) -> None:
        if self.cell.is_unread:
            self.cell.was_overwritten = True
        self.cell.value = value
