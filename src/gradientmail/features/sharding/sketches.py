"""Sketches a sample of examples, so that nodes can tell related data from unrelated data.

A sketch holds the signs of random projections of one field, summed over the sample (SimHash). The
share of bits in which two sketches differ estimates the angle between the samples: 0 for equal
values, little after rounding or augmentation, and a half for other examples at the same indices.

| kind       | of a field that holds | compares                                        |
|------------|-----------------------|-------------------------------------------------|
| ``values`` | an array              | the numbers at the same places                  |
| ``sorted`` | an array              | their quantiles, which survive a flip or a crop |
| ``ngrams`` | text or integers      | short runs of tokens, wherever they stand       |
| ``class``  | a class or a name     | equality                                        |
| ``number`` | one float             | its value                                       |
| ``id``     | a unique identifier   | equality                                        |

No sketch belongs to one example. The first three kinds sum the differences between neighboring
examples, in at most half as many bits as there are values. That also cancels what neighbors have in
common, such as a dated prompt, or the class in sorted data. The last three sum groups of at least
``GROUP`` examples, so the sketch stays the same if the members of a group exchange their values.

In a full sample, the bits of the first three kinds take turns among its quarters. That shows data
of which only a stretch is another, as in two folds of a cross-validation.
"""

import hashlib
import math
import re
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cache
from random import Random
from typing import TYPE_CHECKING, Any

from gradientmail.features.sharding.catalog import Sketch
from gradientmail.features.sharding.example_values import MOST_FIELDS, Example, Value

if TYPE_CHECKING:
    from numpy.typing import NDArray

MOST_BITS = 128
FEWEST_BITS = 16
"""Fewer bits could not tell related data from chance."""
GROUP = 4
MOST_GROUPS = 8
BITS_EACH = {"values": 4, "sorted": 4, "ngrams": 16, "class": 4, "number": 8, "id": 4}
"""The bits for each pair of neighbors, or for each group up to ``MOST_GROUPS``.

A few examples resemble others by chance. Their sketch is short, and so has to agree more closely.
"""
SIGMAS = 4
"""Related sketches agree by this many standard deviations more than random bits would."""
PARTS = 4
PART_PAIRS = 8
"""A sample is sketched in ``PARTS`` if each gets this many pairs."""
UNRELATED_PART = 10
"""Rounding and augmentation do not change this many bits of one part, and none of another."""
BUCKETS = 1024
QUANTILES = 16
ROUNDING = 1e-4
"""A field that varies by less than this share of its magnitude is constant."""
MOST_CLASSES = 2**17
"""Distinct integers beyond this are identifiers."""

CONTENTS = ("values", "sorted", "ngrams")
_LABELS = ("class", "number")
_WORD = re.compile(r"[\w-]{1,64}", re.ASCII)

type _Column = list[list[Value]]
type _Vector = tuple[NDArray[Any], NDArray[Any]]
"""A sparse vector: the numbers of its coordinates, and their values."""


def sketches_of(examples: Sequence[Example]) -> tuple[Sketch, ...]:
    """Sketch each field that varies. Examples 0 and 1, 2 and 3, and so on should be neighbors."""
    counts = Counter(name for example in examples for name in example if example[name])
    # A key that few examples have may be content, such as a word.
    names = sorted(name for name, count in counts.items() if 2 * count > len(examples))
    return tuple(
        Sketch(name, kind, bits)
        for name in names[:MOST_FIELDS]
        for kind, bits in _sketched([example.get(name, []) for example in examples])
        if len(bits) >= FEWEST_BITS
    )


def unrelated_field(
    ours: Sequence[Sketch], theirs: Sequence[Sketch], *, may_be_random: bool = False
) -> Sketch | None:
    """Return one of ``ours`` that shows that the examples differ; None if they may be the same.

    All labels must be related, and so must one field with content, since augmentation may have
    changed the others. Identifiers count only in examples that have nothing else. If the content
    ``may_be_random``, the labels of many examples are enough.
    """
    their_bits = {(one.field, one.kind): one.bits for one in theirs}
    is_related = {
        one: _are_related(one.bits, their_bits[one.field, one.kind])
        for one in ours
        if (one.field, one.kind) in their_bits
    }
    if ours and theirs and not is_related:  # the examples have different fields
        return ours[0]
    contents = [one for one in is_related if one.kind in CONTENTS]
    labels = [one for one in is_related if one.kind in _LABELS]
    has_many_labels = any(len(one.bits) == BITS_EACH[one.kind] * MOST_GROUPS for one in labels)
    needs_content = contents and not (may_be_random and has_many_labels)
    if needs_content and not any(is_related[one] for one in contents):
        return contents[0]
    deciding = labels if contents or labels else is_related
    return next((one for one in deciding if not is_related[one]), None)


def _are_related(ours: str, theirs: str) -> bool:
    bits = min(len(ours), len(theirs))
    unequal = [own != other for own, other in zip(ours, theirs, strict=False)]
    by_part = [sum(unequal[part::PARTS]) for part in range(PARTS)]
    if bits == MOST_BITS and min(by_part) == 0 and max(by_part) >= UNRELATED_PART:
        return False
    return sum(unequal) <= max(bits - SIGMAS * math.sqrt(bits), 0) / 2


def _sketched(column: _Column) -> Iterator[tuple[str, str]]:
    """Yield the kind and the bits of each sketch of a field."""
    column = _without_one_hot(column)
    if kind := _kind_of_single_values(column):
        groups = min(len(column) // GROUP, MOST_GROUPS)
        yield kind, _of_groups(column, kind)[: max(BITS_EACH[kind] * groups, FEWEST_BITS)]
        return
    size = sum(len(value) if isinstance(value, str) else 1 for row in column for value in row)
    for kind, vectors in _views(column):
        bits = min(BITS_EACH[kind] * (len(column) // 2), size // 2)
        yield kind, _of_parts(vectors)[:bits]


def _views(column: _Column) -> Iterator[tuple[str, list[_Vector]]]:
    """Yield each kind of sketch that suits arrays or text, and the examples as its vectors."""
    types = {type(value) for row in column for value in row}
    if str not in types:
        arrays = list(map(finite, column))
        yield "values", list(map(_dense, arrays))
        yield "sorted", [_dense(_quantiles(array)) for array in arrays]
    if str in types or float not in types:
        yield "ngrams", [_ngrams(row, is_text=str in types) for row in column]


def _without_one_hot(column: _Column) -> _Column:
    """Replace one-hot vectors by their classes."""
    if all(len(row) > 1 and row.count(0) == len(row) - 1 and 1 in row for row in column):
        return [[row.index(1)] for row in column]
    return column


def _kind_of_single_values(column: _Column) -> str:
    """Return ``class``, ``number`` or ``id``; empty for a field that holds arrays or prose."""
    values = [value for row in column for value in row]
    texts = [value for value in values if isinstance(value, str)]
    if max(map(len, column)) > 1 or not all(map(_WORD.fullmatch, texts)):
        return ""
    if not texts and any(isinstance(value, float) for value in values):
        return "number"
    is_large = bool(texts) or max(abs(float(value)) for value in values) > MOST_CLASSES
    return "id" if is_large and len(set(values)) == len(values) else "class"


# Examples as vectors


def finite(values: Sequence[Value]) -> "NDArray[Any]":
    """Return numbers as an array of floats, with 0 in the place of NaN and infinity."""
    import numpy as np  # the commands start sooner without it

    return np.nan_to_num(np.array(values, float), posinf=0, neginf=0).clip(-1e30, 1e30)


def _dense(array: "NDArray[Any]") -> _Vector:
    import numpy as np

    return np.arange(len(array), dtype=np.uint64), array


def _quantiles(array: "NDArray[Any]") -> "NDArray[Any]":
    import numpy as np

    places = (2 * np.arange(QUANTILES) + 1) * len(array) // (2 * QUANTILES)
    return np.sort(array)[places] if len(array) else array


def _ngrams(row: Sequence[Value], *, is_text: bool) -> _Vector:
    """Return which runs occur in ``row``: of 4 and 8 bytes in a text, or else of 1 and 2 tokens."""
    import numpy as np

    if is_text:
        text = " ".join(map(str, row)).center(4).encode(errors="replace")
        tokens = np.frombuffer(text, np.uint8).astype(np.uint64)
    else:
        tokens = np.array([int(value) % 2**64 for value in row], np.uint64)
    shorter = 4 if is_text else 1
    runs = np.zeros(len(tokens), np.uint64)
    found = []
    for length in range(1, 2 * shorter + 1):
        following = tokens[length - 1 :]
        runs = _mixed(runs[: len(following)] + following + np.uint64(length))
        if length % shorter == 0:
            found.append(runs)
    distinct = np.unique(np.concatenate(found))
    return distinct, np.ones(len(distinct))


# Sums of vectors


def _of_parts(vectors: Sequence[_Vector]) -> str:
    """Interleave the sketches of the parts. If one is short or constant, sketch the whole."""
    pairs = list(enumerate(zip(vectors[::2], vectors[1::2], strict=False)))
    size = len(pairs) // PARTS
    if size >= PART_PAIRS:
        parts = [_of_neighbors(pairs[part * size : (part + 1) * size]) for part in range(PARTS)]
        if all(parts):
            return "".join(parts[bit % PARTS][bit] for bit in range(MOST_BITS))
    return _of_neighbors(pairs)


def _of_neighbors(pairs: Sequence[tuple[int, tuple[_Vector, _Vector]]]) -> str:
    """Sketch the differences within numbered pairs. No pair weighs more than a usual one."""
    import numpy as np

    if not pairs:
        return ""
    firsts = np.array([_folded(first, number) for number, (first, _) in pairs])
    differences = firsts - [_folded(second, number) for number, (_, second) in pairs]
    norms = np.linalg.norm(differences, axis=1)
    varies = norms > ROUNDING * np.linalg.norm(firsts, axis=1)
    if not varies.any():
        return ""
    scales = np.maximum(norms, np.median(norms[varies]))
    return _signs((differences / scales[:, None]).sum(axis=0))


def _of_groups(column: _Column, kind: str) -> str:
    """Sketch the sums of fixed random groups of examples, less the mean of those sums."""
    import numpy as np

    count = len(column) // GROUP
    if count < 2:
        return ""
    random = Random(0)
    rows = sorted(column, key=lambda _: random.random())[: count * GROUP]
    if kind == "number":
        table = finite([row[0] if row else 0.0 for row in rows])[:, None]
        coordinates = np.zeros(1, np.uint64)
    else:
        codes = np.array([zlib.crc32(ascii(row).encode()) for row in rows], np.uint64)
        coordinates = np.unique(codes)
        table = (codes[:, None] == coordinates).astype(float)
    sums = table.reshape(count, GROUP, -1).sum(axis=1)
    centered = sums - sums.mean(axis=0)
    if np.linalg.norm(centered) <= ROUNDING * np.linalg.norm(sums):
        return ""
    total = np.sum([_folded((coordinates, row), group) for group, row in enumerate(centered)], 0)
    return _signs(total)


def _folded(vector: _Vector, salt: int) -> "NDArray[Any]":
    """Add each coordinate to one of ``BUCKETS``, with a random sign (a count sketch)."""
    import numpy as np

    coordinates, values = vector
    hashes = _mixed(_mixed(coordinates) + np.uint64(salt))
    signs = np.where(hashes >> np.uint64(63), -1.0, 1.0)
    return np.bincount((hashes % np.uint64(BUCKETS)).astype(int), signs * values, BUCKETS)


def _mixed(numbers: "NDArray[Any]") -> "NDArray[Any]":
    """Hash 64-bit integers, with SplitMix64."""
    import numpy as np

    numbers = numbers + np.uint64(0x9E3779B97F4A7C15)
    numbers = (numbers ^ numbers >> np.uint64(30)) * np.uint64(0xBF58476D1CE4E5B9)
    numbers = (numbers ^ numbers >> np.uint64(27)) * np.uint64(0x94D049BB133111EB)
    return numbers ^ numbers >> np.uint64(31)


def _signs(buckets: "NDArray[Any]") -> str:
    return "".join("01"[int(value > 0)] for value in (_directions() * buckets).sum(axis=1))


@cache
def _directions() -> "NDArray[Any]":
    """The random directions. They must never change, so no library's generator draws them."""
    import numpy as np

    random = hashlib.shake_128(b"gradientmail").digest(2 * MOST_BITS * BUCKETS)
    return np.frombuffer(random, "<i2").reshape(MOST_BITS, BUCKETS)
