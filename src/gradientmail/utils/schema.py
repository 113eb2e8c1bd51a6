"""Tensor descriptions that every layer shares: format names, specs, the schema of a run."""

import hashlib
import json
import math
import re
from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import ClassVar

BITS = {
    **dict.fromkeys(("U64", "I64", "F64", "C64"), 64),
    **dict.fromkeys(("F32", "U32", "I32"), 32),
    **dict.fromkeys(("BF16", "F16", "U16", "I16"), 16),
    **dict.fromkeys(("F8_E8M0", "F8_E4M3", "F8_E5M2", "I8", "U8"), 8),
    "F4": 4,
    "BOOL": 8,
}
"""Bits per element, by the safetensors name of the format, in the order of that library's files."""
STATE_DTYPES = {
    **{f"float{bits}": f"F{bits}" for bits in (16, 32, 64)},
    **{f"int{bits}": f"I{bits}" for bits in (8, 16, 32, 64)},
    **{f"uint{bits}": f"U{bits}" for bits in (8, 16, 32, 64)},
    "bfloat16": "BF16",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
    "complex64": "C64",
    "bool": "BOOL",
}
"""The formats that a model's state can have, by NumPy's names."""
NUMPY_NAMES = {dtype: name for name, dtype in STATE_DTYPES.items()}
OUTSIDE = "_outside."
"""A parameter that an optimizer trains outside the model is named by this and its number."""

BLOCK = 32
"""In an ``F4`` tensor, this many elements share one scale."""
PARAMETER_DTYPES = ("F32", "F16", "BF16")
"""The dtypes that a parameter of a run can have."""


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """Name, format (a key of ``BITS``) and shape of one tensor."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    is_exact: ClassVar[bool] = False
    """Whether its pseudo-gradients and updates stay F32, even if the run rounds the others."""

    @property
    def count(self) -> int:
        """The number of elements: 1 for a 0-d tensor, 0 for an empty one."""
        return math.prod(self.shape)

    @property
    def nbytes(self) -> int:
        """The size of the data in bytes. ``F4`` packs two elements into one byte."""
        return self.count * BITS[self.dtype] // 8

    def __str__(self) -> str:
        """As error messages show it: ``F32[8, 24]``."""
        return f"{self.dtype}[{', '.join(map(str, self.shape))}]"


type Schema = tuple[TensorSpec, ...]
"""The exchanged parameters of a run, sorted by name."""


def is_spectral(buffer: str, names: Container[str]) -> bool:
    """Whether a buffer is named as a vector of PyTorch's spectral norm, in either of its forms.

    ``names`` holds the model's exchanged tensors, among which the normed weight must be.
    """
    parametrized = re.fullmatch(r"(.*parametrizations\.\w+\.)\d+\._[uv]", buffer)
    if parametrized:
        return parametrized[1] + "original" in names
    return buffer.endswith(("_u", "_v")) and buffer[:-1] + "orig" in names


def schema_digest(schema: Sequence[TensorSpec]) -> str:
    """sha256 (hex) of the compact JSON list of ``[name, dtype, shape]``."""
    rows = [[spec.name, spec.dtype, list(spec.shape)] for spec in schema]
    text = json.dumps(rows, separators=(",", ":"))
    return hashlib.sha256(text.encode()).hexdigest()


def schema_differences(ours: Schema, theirs: Schema) -> list[str]:
    """One line for each parameter that one side lacks, or has in another shape."""
    mine = {spec.name: spec for spec in ours}
    run = {spec.name: spec for spec in theirs}
    lines = []
    for name in sorted(mine.keys() | run.keys()):
        if name not in run:
            lines.append(f"{name}: {mine[name]} here, not in the run")
        elif name not in mine:
            lines.append(f"{name}: {run[name]} in the run, not here")
        elif mine[name].shape != run[name].shape:
            lines.append(f"{name}: {mine[name]} here, {run[name]} in the run")
    return lines
