"""``Device``: a place where formulas run, such as the host's cores or a GPU."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence

from gradientmail.arithmetic import formats
from gradientmail.arithmetic.chunks import Chunk
from gradientmail.arithmetic.library import Array, ArrayLibrary
from gradientmail.arithmetic.stored import Stored
from gradientmail.utils.buffers import Take
from gradientmail.utils.pool import PIECE


class Device(ABC):
    """Moves arrays between host memory and the place where ``xp`` computes.

    Any thread may call ``run`` and ``squares_of_f4``. The other methods are only for the work that
    ``run`` calls.
    """

    xp: ArrayLibrary
    chunk_size: int = PIECE
    """A formula gets at most about this many elements at a time, which bounds its memory."""
    elementwise_chunks: int = 1
    """``all_elementwise`` takes this many chunks at once, which saves calls of the library."""
    take: Take | None = None
    """Supplies the host memory that the device reads and writes fastest, if that is special."""

    @abstractmethod
    def run[T](self, work: Callable[["Device"], T], size: int, *, is_exact: bool = False) -> T:
        """Return ``work(device)``, which computes on ``size`` elements, once it has ended.

        ``device`` is this one or the host. If this one runs out of memory, the host repeats it.
        With ``is_exact``, other nodes rely on every bit of the result, subnormal numbers included.
        """

    @abstractmethod
    def squares_of_f4(self, tensor: Stored) -> float:
        """Return the exact ``Σ x²`` of a finite F4 tensor."""

    @abstractmethod
    def put(self, buffer: memoryview, dtype: str) -> Array:
        """Return a buffer's elements as a flat array. It may be a view, so do not change it."""

    @abstractmethod
    def get(self, copies: Sequence[tuple[Array, memoryview]]) -> None:
        """Begin to copy each flat array into its buffer. If memory runs out, none is changed."""

    @abstractmethod
    def to_numpy(self, array: Array) -> Array:
        """Wait for a float32 array, and return it as NumPy's."""

    def chunk(self, start: int, stop: int) -> Chunk:
        """Return the elements from ``start`` to ``stop``, for a formula to read and write."""
        return Chunk(self, start, stop)

    # The codecs. A library may override them with faster ones that give the same bytes.

    def encode_f4(self, values: Array) -> tuple[Array, Array]:
        """Call ``formats.encode_f4``."""
        return formats.encode_f4(self.xp, values)

    def decode_f4(self, data: Array, scales: Array) -> Array:
        """Call ``formats.decode_f4``."""
        return formats.decode_f4(self.xp, data, scales)

    def encode_f8(self, values: Array, scale: float) -> Array:
        """Call ``formats.encode_f8``."""
        return formats.encode_f8(self.xp, values, scale)
