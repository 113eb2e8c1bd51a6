"""The types of NumPy's arrays, and scratch memory that each thread reuses."""

import threading
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

type Values = NDArray[Any]

DTYPES = {"F32": np.float32, "F16": np.float16, "BF16": ml_dtypes.bfloat16}
"""NumPy's type for each dtype that a parameter may have."""

_staging = threading.local()


def staging(slot: str, count: int, dtype: Any = np.float32) -> Values:
    """This thread's buffer ``slot``, as ``count`` elements. Fresh pages cost several passes."""
    nbytes = count * np.dtype(dtype).itemsize
    memory = getattr(_staging, slot, None)
    if memory is None or memory.size < nbytes:
        memory = np.empty(nbytes, np.uint8)
        setattr(_staging, slot, memory)
    return memory[:nbytes].view(dtype)
