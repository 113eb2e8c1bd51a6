"""Compares a tensor in a safetensors file with the fingerprints in a run's manifest."""

import math
from collections.abc import Mapping

from gradientmail.backend.fingerprints import SKETCH, differing, fingerprints, sampled
from gradientmail.utils.safetensors_file import TensorEntry

FLOATS = {"F64": "float64", "F32": "float32", "F16": "float16", "BF16": "bfloat16"}
"""The floating-point dtypes that are compared, with their names in fingerprints."""
INTEGERS = {"I64": "i8", "I32": "i4", "I16": "i2", "I8": "i1", "U8": "u1", "BOOL": "u1"}
"""The other dtypes that are compared, with their names in NumPy."""


def differs(name: str, tensor: TensorEntry, data: bytes, known: Mapping[str, str]) -> bool:
    """Whether ``data`` differs from the tensor ``name`` in ``known``; False if that is unknown."""
    import ml_dtypes
    import numpy as np

    dtype = tensor.dtype
    is_float = dtype in FLOATS
    was_float = name + SKETCH in known
    is_comparable = (is_float or dtype in INTEGERS) and is_float == was_float
    if name not in known or not is_comparable:
        return False
    values = np.frombuffer(data, (FLOATS | INTEGERS)[dtype])[sampled(math.prod(tensor.shape))]
    if is_float:
        with np.errstate(all="ignore"):
            values = values.astype(np.float32).astype(ml_dtypes.bfloat16).view(np.int16)
    entries = fingerprints(name, tensor.shape, values.tolist(), FLOATS.get(dtype))
    return bool(differing(entries, known))
