"""Describes the tensors that a run does not train, well enough to compare them between nodes.

Devices and precisions round differently, so a description holds sampled values instead of a hash.
"""

import math
from typing import Any, NamedTuple

from gradientmail.backend.fingerprints import GOLDEN
from gradientmail.backend.state import Values
from gradientmail.utils.schema import BITS, STATE_DTYPES

SAMPLES = 64
ROWS = 48
COLUMNS = 512
"""``looks_random`` reads a corner of this many rows and columns."""
FEWEST = 8
"""A corner with fewer rows or columns shows nothing."""
SIGMAS = 6
"""A matrix is not random if a statistic is this many standard errors above its expected value."""


class Constant(NamedTuple):
    """A frozen parameter or a buffer, as it is before training."""

    shape: tuple[int, ...]
    dtype: str
    """NumPy's name."""
    is_parameter: bool
    """Whether it may belong to a base model. A copy of a trained parameter does not."""
    sample: Values
    """The elements at ``sample_indices`` as float64; NaN for those that another rank holds."""
    is_random: bool
    """Whether it looks as if it has just been initialized, so that each node may have its own."""
    packing: str = ""
    """For a tensor subclass, its name. The other fields then describe the tensor inside it."""

    @property
    def is_quantized(self) -> bool:
        """Whether it is a parameter that holds codes, or may need more than its values."""
        return self.is_parameter and bool(self.packing or not is_float(self.dtype))

    @property
    def elements(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    @property
    def nbytes(self) -> int:
        """The size of the whole tensor."""
        return self.elements * BITS[STATE_DTYPES[self.dtype]] // 8


def is_float(dtype: str) -> bool:
    """Whether NumPy's ``dtype`` holds real numbers with 16 bits or more, rather than codes."""
    return dtype in ("float16", "bfloat16", "float32", "float64")


def sample_indices(count: int) -> list[int]:
    """Return the flat indices to sample from a tensor of ``count`` elements."""
    if count <= SAMPLES:
        return list(range(count))
    return [(index * GOLDEN % 2**64 * count) >> 64 for index in range(SAMPLES)]


def corner_of(array: Any) -> Any:
    """Return the start of the first rows of a NumPy or PyTorch array, as a matrix."""
    flat = array.reshape(-1)
    width = math.prod(array.shape[1:])
    if width < FEWEST or len(flat) < FEWEST * width:
        width = COLUMNS
    rows = min(len(flat) // width, ROWS)
    return flat[: rows * width].reshape(rows, width)[:, :COLUMNS]


def looks_random(corner: Values) -> bool:
    """Whether the elements of a float64 matrix look independent and alike, as in a new layer.

    Training correlates the rows, and gives the rows and the columns unequal norms.
    """
    import numpy as np

    if len(corner) < FEWEST or not np.isfinite(corner).all():
        return False
    rows = corner - corner.mean(axis=1, keepdims=True)
    rows = rows[rows.any(axis=1)]
    if len(rows) < FEWEST:
        return False
    squares = rows**2
    spread = squares.var() or 1.0  # random signs have none
    units = rows / np.linalg.norm(rows, axis=1, keepdims=True)
    cosines = np.einsum("ik,jk->ij", units, units)[np.triu_indices(len(rows), 1)]
    height, width = rows.shape
    # For independent elements, each of these has a mean of 1 and a variance of at most 2.
    deviations = (
        (width - 1) * cosines**2,
        width * (squares.mean(axis=1) - squares.mean()) ** 2 / spread,
        height * (squares.mean(axis=0) - squares.mean()) ** 2 / spread,
    )
    return all(one.mean() < 1 + SIGMAS * math.sqrt(2 / len(one)) for one in deviations)


def constant_of(values: Values, *, is_parameter: bool) -> Constant:
    """Describe an array in host memory."""
    dtype = values.dtype.name
    sample = values.real.flat[sample_indices(values.size)].astype("float64")
    is_random = is_float(dtype) and looks_random(corner_of(values).astype("float64"))
    return Constant(values.shape, dtype, is_parameter, sample, is_random)
