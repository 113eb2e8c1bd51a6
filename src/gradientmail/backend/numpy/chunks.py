"""Cuts NumPy arrays into pieces that fit into the processor's second-level cache.

This module imports NumPy and ``ml_dtypes`` for the backend. ``ml_dtypes`` defines bfloat16, and is
imported only when that is needed.
"""

from collections.abc import Callable, Iterator
from functools import cache, wraps
from typing import Any

from gradientmail.errors import MissingExtra

try:
    import numpy as np
    from numpy.typing import NDArray
except ModuleNotFoundError as error:
    raise MissingExtra("numpy", "numpy") from error


type Values = NDArray[Any]

CHUNK = 2**15
"""A piece has this many elements. That is a whole number of F4 blocks, and 256 KiB in float64."""


@cache
def bfloat16() -> np.dtype[Any]:
    """The dtype of bfloat16 arrays. Raises ``MissingExtra`` if ``ml_dtypes`` is not installed."""
    try:
        import ml_dtypes
    except ModuleNotFoundError as error:
        raise MissingExtra("numpy", "ml_dtypes") from error
    return np.dtype(ml_dtypes.bfloat16)


def chunks(*arrays: Values) -> Iterator[tuple[Values, ...]]:
    """Yield tuples of matching flat pieces of contiguous arrays of equal size.

    Empty arrays yield nothing.
    """
    flat = [array.reshape(-1) for array in arrays]
    for start in range(0, flat[0].size, CHUNK):
        yield tuple(array[start : start + CHUNK] for array in flat)


def scratch(like: Values, dtype: Any = np.float32) -> Values:
    """Memory for one piece of ``like``."""
    return np.empty(min(like.size, CHUNK), dtype)


def quiet[**P, T](call: Callable[P, T]) -> Callable[P, T]:
    """Silence NumPy's warnings during ``call``: callers check for overflow and NaN themselves.

    It affects only the calling thread.
    """

    @wraps(call)
    def silent(*args: P.args, **kwargs: P.kwargs) -> T:
        with np.errstate(all="ignore"):
            return call(*args, **kwargs)

    return silent
