"""Short hashes of the tensors that a run does not exchange, to compare them between nodes.

If frozen parameters or tables differ between nodes, the same commit gives different outputs. A
sample of elements suffices, since random tensors differ almost everywhere.

Manifests store a tensor's *entries*, so their form must not change:

    name      a hash of evenly spaced elements; empty if the tensor could not be read
    name[+]   for a large tensor, a hash of scattered elements and of the last ones
    name[~]   for floats, the dtype and a hash of the elements' signs
    name[=]   for a further name of a tied tensor, its first name

Only the entries that both sides have are compared.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence

SPACED = 1024
"""A sample has this many evenly spaced elements."""
SCATTERED = 256
"""A sample has this many scattered elements, as the evenly spaced ones may lie in one column."""
LAST = 16
"""A sample has this many elements from the end, where an embedding holds added tokens."""
GOLDEN = 0x9E3779B97F4A7C15
"""2**64 divided by the golden ratio. Its multiples scatter evenly (Fibonacci hashing)."""

# The suffixes of entries, which the module's docstring explains.
END = "[+]"
SKETCH = "[~]"
ALIAS = "[=]"


def sampled(count: int) -> list[int]:
    """The flat indices to sample from a tensor of ``count`` elements."""
    if count <= SPACED:
        return list(range(count))
    spaced = (index * count // SPACED for index in range(SPACED))
    scattered = ((index * GOLDEN % 2**64 * count) >> 64 for index in range(SCATTERED))
    return [*spaced, *scattered, *range(count - LAST, count)]


def fingerprints(
    name: str, shape: Sequence[int], values: Sequence[int], dtype: object = None
) -> dict[str, str]:
    """The entries of one tensor, whose ``sampled`` elements are ``values``.

    Pass a float as the signed bit pattern of the nearest bfloat16, so that a bfloat16 copy of the
    tensor has the same hashes.
    """
    entries = {name: _hashed(shape, values[:SPACED])}
    if len(values) > SPACED:
        entries[name + END] = _hashed(shape, values[SPACED:])
    dtype_name = str(dtype).rpartition(".")[2]
    if dtype_name in ("float16", "bfloat16", "float32", "float64"):
        signs = [bits < 0 for bits in values]
        entries[name + SKETCH] = f"{dtype_name} {_hashed(shape, signs)}"
    return entries


def of_kind(entries: Iterable[tuple[str, str]], suffix: str) -> dict[str, str]:
    """The entries with this suffix, by their tensors' names."""
    return {key.removesuffix(suffix): value for key, value in entries if key.endswith(suffix)}


def differing(ours: Mapping[str, str], theirs: Mapping[str, str]) -> tuple[str, ...]:
    """The sorted names of the tensors that both sides have read, and that differ."""
    names = {
        key.removesuffix(END)
        for key, own in ours.items()
        if own and theirs.get(key) not in (None, "", own) and not key.endswith((SKETCH, ALIAS))
    }
    return tuple(sorted(name for name in names if not _is_float16_copy(name, ours, theirs)))


def _is_float16_copy(name: str, ours: Mapping[str, str], theirs: Mapping[str, str]) -> bool:
    """Whether just one side is float16, and the signs agree. That side was rounded twice."""
    our_dtype, _, our_signs = ours.get(name + SKETCH, "").partition(" ")
    their_dtype, _, their_signs = theirs.get(name + SKETCH, "").partition(" ")
    return [our_dtype, their_dtype].count("float16") == 1 and our_signs == their_signs


def _hashed(shape: Sequence[int], values: Sequence[int]) -> str:
    return hashlib.sha256(f"{list(shape)}{list(values)}".encode()).hexdigest()[:16]


def fitting(entries: Mapping[str, str], limit: int) -> tuple[tuple[str, str], ...]:
    """The sorted entries that fit into about ``limit`` bytes of JSON.

    If not all of them fit, each tensor keeps only its first. If those do not fit, none is left.
    """
    first = {key: value for key, value in entries.items() if not key.endswith((END, SKETCH))}
    for chosen in (entries, first):
        if sum(len(key) + len(value) + 8 for key, value in chosen.items()) <= limit:
            return tuple(sorted(chosen.items()))
    return ()
