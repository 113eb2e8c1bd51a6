"""Runs NumPy on pieces of arrays, in memory that each thread reuses.

This module imports NumPy and ``ml_dtypes`` for the backend. ``ml_dtypes`` defines bfloat16, and is
imported only when that is needed.
"""

import threading
from collections.abc import Callable
from functools import cache, wraps
from typing import Any

from gradientmail.errors import MissingExtra
from gradientmail.runtime.pool import each_piece

try:
    import numpy as np
    from numpy.typing import NDArray
except ModuleNotFoundError as error:
    raise MissingExtra("numpy", "numpy") from error


type Values = NDArray[Any]

_staging = threading.local()


@cache
def bfloat16() -> np.dtype[Any]:
    """The dtype of bfloat16 arrays. Raises ``MissingExtra`` if ``ml_dtypes`` is not installed."""
    try:
        import ml_dtypes
    except ModuleNotFoundError as error:
        raise MissingExtra("numpy", "ml_dtypes") from error
    return np.dtype(ml_dtypes.bfloat16)


def in_pieces[T](work: Callable[..., T], *arrays: Values) -> list[T]:
    """``work`` of the matching flat pieces of contiguous arrays of equal size."""
    flat = [array.reshape(-1) for array in arrays]
    return each_piece(quiet(lambda i, j: work(*(array[i:j] for array in flat))), flat[0].size)


def staging(slot: str, count: int, dtype: Any = np.float32) -> Values:
    """This thread's buffer ``slot``, as ``count`` elements. Fresh pages cost several passes."""
    nbytes, memory = count * np.dtype(dtype).itemsize, getattr(_staging, slot, None)
    if memory is None or memory.size < nbytes:
        setattr(_staging, slot, memory := np.empty(nbytes, np.uint8))
    return memory[:nbytes].view(dtype)


def fp32(x: Values, slot: str) -> Values:
    """A piece in F32: itself, or a copy in a staging buffer."""
    if x.dtype == np.float32:
        return x
    np.copyto(copy := staging(slot, x.size), x)
    return copy


def quiet[**P, T](call: Callable[P, T]) -> Callable[P, T]:
    """Silence NumPy's warnings during ``call``: callers check for overflow and NaN themselves.

    It affects only the calling thread.
    """

    @wraps(call)
    def silent(*args: P.args, **kwargs: P.kwargs) -> T:
        with np.errstate(all="ignore"):
            return call(*args, **kwargs)

    return silent
