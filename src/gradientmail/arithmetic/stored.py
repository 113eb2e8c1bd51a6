"""``Stored``: a tensor's bytes in host memory, in one of the formats of a payload."""

from typing import NamedTuple

from gradientmail.utils.buffers import Take
from gradientmail.utils.schema import BITS, BLOCK


class Stored(NamedTuple):
    """A flat tensor of ``size`` elements in host memory. ``formats.py`` defines each ``dtype``.

    The buffers belong to the caller. They may be read-only if the tensor is only read.
    """

    dtype: str
    size: int
    data: memoryview
    scale: memoryview | None = None
    """The scale of F8_E4M3, or the scales of F4's blocks."""

    def part(self, start: int, stop: int) -> "Stored":
        """View the elements from ``start`` to ``stop``. In F4, ``start`` must begin a block."""
        size = stop - start
        if size == self.size:
            return self
        scale = self.scale
        if self.dtype == "F4" and scale is not None:
            stop += -stop % BLOCK
            scale = scale[start // BLOCK : stop // BLOCK]
        bits = BITS[self.dtype]
        return Stored(self.dtype, size, self.data[start * bits // 8 : stop * bits // 8], scale)


def blank(size: int, take: Take) -> Stored:
    """Return an uninitialized F32 tensor in a buffer from ``take``."""
    return Stored("F32", size, take(4 * size))
