"""Short hashes of the tensors that are not exchanged, to compare them between nodes.

A run does not carry frozen parameters, permutations or tables. If they differ between nodes, equal
commits give different outputs. A sample of elements suffices, since random tensors differ almost
everywhere. Floats are rounded to bfloat16 first, so that a bfloat16 copy counts as equal.
A float16 copy is rounded twice, so it is compared with other precisions by a coarser sketch.
"""

import hashlib
import math
import re
import sys
from collections.abc import Mapping, Sequence
from typing import Any

SAMPLED = 1024
"""A fingerprint covers up to this many evenly spaced elements of a tensor."""
LAST = 16
"""A second fingerprint covers this many final elements of a large tensor, where new tokens go."""
SCATTERED = 256
"""Further elements that the second one covers: evenly spaced ones may all lie in one column."""
GOLDEN = 0x9E3779B97F4A7C15
"""2**64 over the golden ratio. Its multiples scatter evenly (Fibonacci hashing)."""
END = "[+]"
"""The suffix of the second fingerprint's name. Earlier versions ignore unknown names."""
SKETCH = "[~]"
"""The suffix of a sketch's name. A sketch is the dtype, a hash of the signs and some magnitudes."""
BLANK = "[=]"
"""The suffix of the mark on zeros and on vectors of ones, with which statistics begin."""
SHAPE = "[#]"
"""The suffix for the shape of a cache, which grows with use: only equal shapes are compared."""
VALUES, INDICES = "[v]", "[i]"
"""The suffixes for the parts of sparse tensors. MLX's complex arrays also take ``VALUES``, because
earlier versions store another hash under their plain names."""
MOST_HELD = 64
"""The most items that are read of a plain list or dict, which may hold a whole data set."""
TRANSIENT = re.compile(
    r"cache|history|example|running|moving|outputs?$"
    r"|(?<![a-z])(state|last|prev|best|loss(es)?|step|count(er)?|ema|rng)s?(?![a-z])"
)
"""Matches the names of unregistered attributes that probably hold caches, counters or results."""
ONE = 0x3F80
"""The bfloat16 bit pattern of 1."""
FLOAT16_RANGE = 0x3880, 0x4780
"""The bfloat16 bit patterns of 2**-14 and 2**16, between which float16 has its full precision."""


def sampled(count: int) -> list[int]:
    """The flat indices to read of a tensor of ``count`` elements."""
    if count <= SAMPLED:
        return list(range(count))
    spaced = (index * count // SAMPLED for index in range(SAMPLED))
    scattered = ((index * GOLDEN % 2**64 * count) >> 64 for index in range(SCATTERED))
    return [*spaced, *scattered, *range(count - LAST, count)]


def coordinates(shape: Sequence[int], flat: Sequence[int]) -> list[list[int]]:
    """Flat indices as one list for each axis. Flattening a broadcast tensor would copy it whole."""
    axes = [(math.prod(shape[axis + 1 :]), size) for axis, size in enumerate(shape)]
    return [[index // stride % size for index in flat] for stride, size in axes]


def numpy_sample(value: Any) -> Any:
    """The ``sampled`` elements of a NumPy array of real numbers, in float32; else None."""
    is_array = (type(value).__module__, type(value).__name__) == ("numpy", "ndarray")
    if is_array and value.ndim and value.dtype.kind in "iubf":
        with sys.modules["numpy"].errstate(all="ignore"):
            return value.flat[sampled(value.size)].astype("float32")
    return None


def fingerprints(
    name: str, shape: Sequence[int], values: Sequence[int], dtype: object = None
) -> dict[str, str]:
    """Hash a tensor's shape and the bit patterns of its ``sampled`` elements (two if complex)."""
    parts = {name: values}
    if math.prod(shape) > SAMPLED:
        cut = len(values) * SAMPLED // (SAMPLED + SCATTERED + LAST)
        parts = {name: values[:cut], name + END: values[cut:]}
    found = {key: _hashed(shape, part) for key, part in parts.items()}
    if "cache" in name.rpartition(".")[2]:
        found[name + SHAPE] = str(list(shape))
    if not any(values) or (set(values) == {ONE} and math.prod(shape) in shape):
        found[name + BLANK] = "blank"
    if (kind := str(dtype).rpartition(".")[2]) in ("float16", "bfloat16", "float32", "float64"):
        least, most = FLOAT16_RANGE
        some = (min(max(bits & 0x7FFF, least), most) for bits in values[:: len(values) // 8 + 1])
        signs = _hashed(shape, [bits < 0 for bits in values])
        found[name + SKETCH] = " ".join([kind, signs, *map(str, some)])
    return found


def differing(ours: Mapping[str, str], theirs: Mapping[str, str]) -> tuple[str, ...]:
    """The sorted names of the tensors that both have, and whose values differ."""
    keys = {key for key, own in ours.items() if own != theirs.get(key, own)}
    names = {
        name.removesuffix(VALUES).removesuffix(INDICES)
        for name in {key.removesuffix(END) for key in keys if not key.endswith((SKETCH, SHAPE))}
        if name + SHAPE not in keys
        if not _is_float16_copy(*(one.get(name + SKETCH, "").split(" ") for one in (ours, theirs)))
    }
    return tuple(sorted(names))


def _is_float16_copy(ours: list[str], theirs: list[str]) -> bool:
    """Whether exactly one sketch is of float16, and rounding explains how the two differ."""
    if (ours[0] == "float16") == (theirs[0] == "float16") or ours[1:2] != theirs[1:2]:
        return False
    pairs = zip(ours[2:], theirs[2:], strict=False)
    return all(other in {str(int(own) + step) for step in (-1, 0, 1)} for own, other in pairs)


def _hashed(shape: Sequence[int], values: Sequence[int]) -> str:
    return hashlib.sha256(f"{list(shape)}{list(values)}".encode()).hexdigest()[:16]
