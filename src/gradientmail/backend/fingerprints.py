"""Short hashes of the tensors that are not exchanged, to compare them between nodes.

A run does not exchange frozen parameters, permutations or tables. If these differ between nodes,
the same commit gives different outputs. A sample of elements suffices, since random tensors differ
almost everywhere. Floats are rounded to bfloat16 first, so that a bfloat16 copy counts as equal.

A float16 copy ends up rounded twice, so its hash may differ from the original's. It is therefore
compared with other dtypes by a coarser summary, the *sketch*.

A tensor's hashes, sketch and marks are its *entries* in a dict of strings. The first hash is stored
under the tensor's name, and each other entry under that name plus a suffix.
"""

import hashlib
import math
import mmap
import re
import struct
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

SAMPLED = 1024
"""A fingerprint covers up to this many evenly spaced elements of a tensor."""
LAST = 16
"""A tensor with more than ``SAMPLED`` elements gets a second fingerprint, which covers this many
elements at its end. That is where an embedding holds added tokens."""
SCATTERED = 256
"""The second fingerprint also covers this many scattered elements, because the evenly spaced ones
may all lie in one column."""
GOLDEN = 0x9E3779B97F4A7C15
"""2**64 divided by the golden ratio. Its multiples scatter evenly (Fibonacci hashing)."""
END = "[+]"
"""The second fingerprint's name has this suffix. Earlier releases ignore entries whose names they
do not know."""
SKETCH = "[~]"
"""The suffix of a sketch's name. A sketch holds the dtype, a hash of the sampled elements' signs,
and a few of their magnitudes."""
BLANK = "[=]"
"""The suffix of an entry that marks a tensor of zeros or a vector of ones. Running statistics start
with these values."""
SHAPE = "[#]"
"""The suffix of the entry that holds a cache's shape. A cache grows with use, so its values are
compared only if the shapes are equal."""
VALUES, INDICES = "[v]", "[i]"
"""The suffixes for the values and the indices of a sparse tensor. The entries of MLX's complex
arrays also get the suffix ``VALUES``, because earlier releases store a different hash under the
name without a suffix."""
MOST_HELD = 64
"""At most this many items of a plain list or dict are read, since it may hold a whole data set."""
TRANSIENT = re.compile(
    r"cache|history|example|running|moving|outputs?$"
    r"|(?<![a-z])(state|last|prev|best|loss(es)?|step|count(er)?|ema|rng)s?(?![a-z])"
)
"""Matches the names of unregistered attributes that probably hold caches, counters or results."""
MOMENT = re.compile(r"running|moving|(^|_)(ema|var|count)(_|$)")
"""Matches the names of a normalizer's statistics. ``mean`` and ``std`` are often constants."""
TABLE = re.compile(
    r"cache|mask|freq|(?<![a-z])m?rope|rotary|(^|_)(pos|position(al|s)?|pe|sin|cos)(_|$)"
)
"""Matches the names of tensors that a forward pass fills with constants."""
DRIFTING = ("base_layer.in_proj_weight", "base_layer.out_proj.base_layer.weight")
"""Endings of the names of weights that PEFT merges and unmerges in every forward pass."""
ROUNDING = 0.05
"""Repeated rounding changes a 16-bit tensor's magnitudes by less than this share of their sum."""
ONE = 0x3F80
"""The bfloat16 bit pattern of 1."""
FLOAT16_RANGE = 0x3880, 0x4780
"""The bfloat16 bit patterns of 2**-14 and 2**16. In this range, float16 has full precision."""


def sampled(count: int) -> list[int]:
    """The flat indices to sample from a tensor of ``count`` elements."""
    if count <= SAMPLED:
        return list(range(count))
    spaced = (index * count // SAMPLED for index in range(SAMPLED))
    scattered = ((index * GOLDEN % 2**64 * count) >> 64 for index in range(SCATTERED))
    return [*spaced, *scattered, *range(count - LAST, count)]


def coordinates(shape: Sequence[int], flat: Sequence[int]) -> list[list[int]]:
    """Convert flat indices into one list of indices per axis.

    This avoids flattening the tensor, which would copy all of a broadcast one.
    """
    axes = [(math.prod(shape[axis + 1 :]), size) for axis, size in enumerate(shape)]
    return [[index // stride % size for index in flat] for stride, size in axes]


def numpy_sample(value: Any) -> Any:
    """If ``value`` is a NumPy array of numbers, its ``sampled`` elements in float32.

    A complex element gives the sum of its parts. Returns None for a 0-d array, a mapped file or any
    other value.
    """
    numpy: Any = sys.modules.get("numpy")
    is_array = issubclass(type(value), getattr(numpy, "ndarray", ()))
    if is_array and value.ndim and value.dtype.kind in "iubfc" and not _is_mapped(value):
        with numpy.errstate(all="ignore"):
            some = numpy.asarray(value).flat[sampled(value.size)]
            return (some.real + some.imag if some.dtype.kind == "c" else some).astype("float32")
    return None


def _is_mapped(array: Any) -> bool:
    """Whether ``array`` maps a file. Reading it would kill the process if the file has shrunk."""
    while array is not None and not isinstance(array, mmap.mmap):
        array = array.obj if isinstance(array, memoryview) else getattr(array, "base", None)
    return array is not None


def fingerprints(
    name: str, shape: Sequence[int], values: Sequence[int], dtype: object = None
) -> dict[str, str]:
    """Return the entries of one tensor: its fingerprints, and any others that apply to it.

    ``values`` are the bit patterns of the ``sampled`` elements. A complex element has two.
    """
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
    """The sorted names of the tensors that are in both mappings, but with different values."""
    keys = {key for key, own in ours.items() if own != theirs.get(key, own)}
    names = {
        name.removesuffix(VALUES).removesuffix(INDICES)
        for name in {key.removesuffix(END) for key in keys if not key.endswith((SKETCH, SHAPE))}
        if name + SHAPE not in keys
        if not _is_float16_copy(*(one.get(name + SKETCH, "").split(" ") for one in (ours, theirs)))
    }
    return tuple(sorted(names))


def is_beyond_rounding(name: str, ours: Mapping[str, str], theirs: Mapping[str, str]) -> bool:
    """Whether a tensor that differs has changed by more than rounding. Integers always have."""
    if name + SKETCH not in ours or name + SKETCH not in theirs:
        return True
    a, b = (one[name + SKETCH].split(" ") for one in (ours, theirs))
    pairs = [(int(x), int(y)) for x, y in zip(a[2:], b[2:], strict=False)]
    if a[0] == b[0] == "float32":  # rounding, even through float16, moves a pattern by 1 at most
        return any(abs(x - y) > 1 for x, y in pairs)
    change = sum(abs(_value(x) - _value(y)) for x, y in pairs)
    return change > ROUNDING * sum(_value(x) for x, _ in pairs)


def has_drifted(name: str, ours: Mapping[str, str], theirs: Mapping[str, str]) -> bool:
    """Whether a tensor that differs is ``DRIFTING``, and has changed only by rounding."""
    with suppress(ValueError, struct.error):  # a manifest's sketch may be malformed
        return name.endswith(DRIFTING) and not is_beyond_rounding(name, ours, theirs)
    return False


def _value(bfloat16: int) -> float:
    return struct.unpack("<f", struct.pack("<I", bfloat16 << 16))[0]


def _is_float16_copy(ours: list[str], theirs: list[str]) -> bool:
    """Whether exactly one of two sketches comes from float16, and they differ only by rounding."""
    if (ours[0] == "float16") == (theirs[0] == "float16") or ours[1:2] != theirs[1:2]:
        return False
    pairs = zip(ours[2:], theirs[2:], strict=False)
    return all(other in {str(int(own) + step) for step in (-1, 0, 1)} for own, other in pairs)


def _hashed(shape: Sequence[int], values: Sequence[int]) -> str:
    return hashlib.sha256(f"{list(shape)}{list(values)}".encode()).hexdigest()[:16]


def fitting(entries: Mapping[str, str], limit: int) -> tuple[tuple[str, str], ...]:
    """The sorted entries, if their JSON has at most about ``limit`` bytes.

    Otherwise only each tensor's first hash is returned, or nothing if those are too large too.
    """
    first = {key: value for key, value in entries.items() if not key.endswith((END, SKETCH))}
    for chosen in (entries, first):
        if sum(len(key) + len(value) + 8 for key, value in chosen.items()) <= limit:
            return tuple(sorted(chosen.items()))
    return ()
