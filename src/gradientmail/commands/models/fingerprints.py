"""Compares a tensor in a safetensors file with the fingerprints in a run's manifest."""

import math
import struct
from array import array
from collections.abc import Mapping
from typing import Any

from gradientmail.backend.fingerprints import SKETCH, differing, fingerprints, sampled
from gradientmail.utils.safetensors_file import TensorEntry

FLOATS = {"F64": "float64", "F32": "float32", "F16": "float16", "BF16": "bfloat16"}
"""The floating-point dtypes that are compared, with their names in fingerprints."""
CODES = dict(F64="d", F16="e", I64="q", I32="i", I16="h", I8="b", U8="B", BOOL="B")  # noqa: C408
"""The dtypes' codes in ``struct``."""


def differs(name: str, tensor: TensorEntry, data: bytes, known: Mapping[str, str]) -> bool:
    """Whether ``data`` differs from the tensor ``name`` in ``known``; False if that is unknown."""
    dtype = tensor.dtype
    is_float = dtype in FLOATS
    was_float = name + SKETCH in known
    is_comparable = (is_float or dtype in CODES) and is_float == was_float
    if name not in known or not is_comparable:
        return False
    read = _bfloat16 if is_float else _element
    values = [read(data, index, dtype) for index in sampled(math.prod(tensor.shape))]
    return bool(differing(fingerprints(name, tensor.shape, values, FLOATS.get(dtype)), known))


def _element(data: bytes, index: int, dtype: str) -> Any:
    code = f"<{CODES[dtype]}"
    return struct.unpack_from(code, data, struct.calcsize(code) * index)[0]


def _bfloat16(data: bytes, index: int, dtype: str) -> int:
    """The signed bit pattern of an element, after rounding it to the nearest even bfloat16."""
    if dtype == "BF16":
        return struct.unpack_from("<h", data, 2 * index)[0]
    if dtype != "F32":  # an array turns too large a value into infinity
        data = array("f", [_element(data, index, dtype)]).tobytes()
        index = 0
    (bits,) = struct.unpack_from("<i", data, 4 * index)
    return (bits + 0x7FFF + (bits >> 16 & 1)) >> 16
