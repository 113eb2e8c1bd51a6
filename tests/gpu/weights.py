"""Reads and compares weights as NumPy arrays by name, without a framework."""

import json

import ml_dtypes
import numpy as np

FLOATS = {"F64": np.float64, "F32": np.float32, "F16": np.float16, "BF16": ml_dtypes.bfloat16}


def distance(some, others):
    """Return the largest difference between ``some`` and the arrays of their names in ``others``.

    It is infinite if an element is not finite.
    """
    differences = (np.abs(value.astype(np.float64) - others[name]) for name, value in some.items())
    largest = np.max([difference.max(initial=0) for difference in differences])
    return float(largest) if np.isfinite(largest) else np.inf


def read_floats(path):
    """Return the floating-point tensors of a safetensors file."""
    data = path.read_bytes()
    start = 8 + int.from_bytes(data[:8], "little")
    header = json.loads(data[8:start])
    header.pop("__metadata__", None)
    arrays = {}
    for name, entry in header.items():
        if dtype := FLOATS.get(entry["dtype"]):
            begin, end = entry["data_offsets"]
            array = np.frombuffer(data[start + begin : start + end], dtype)
            arrays[name] = array.reshape(entry["shape"])
    return arrays
