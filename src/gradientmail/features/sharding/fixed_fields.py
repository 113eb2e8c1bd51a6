"""Finds one field that has other values, such as the targets, while the rest of the data agrees.

The sketches alone accept examples of which any content is related, since augmentation may have
changed the rest. A field is *fixed* if it comes out the same under other seeds. Reading does not
augment it, so a job's description compares it by itself. It also compares each field's scale, which
the signs of a sketch do not show.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace

from gradientmail.features.sharding.catalog import Sketch
from gradientmail.features.sharding.example_values import Value, fields_in, read_example
from gradientmail.features.sharding.probe import REREAD, Read, stable_among, varying_fields
from gradientmail.features.sharding.sketches import CONTENTS, finite

SIGMAS = 3
"""A field is unrelated unless it agrees by this many standard deviations more than random bits."""
FIXED_SCALES = 2
RANDOM_SCALES = 5
"""Scales differ from this many powers of two on. A random gain may change them by fewer."""
FEWEST_WORDS = 3
"""A shorter text may be a file name or a time."""
LARGEST_TOKEN = 2**24
"""A larger integer may be a seed or a hash."""


def job_sketches(read: Read, keys: Sequence[object]) -> tuple[Sketch, ...]:
    """Like ``stable_sketches``, with the ``scale`` and ``is_fixed`` of each sketch."""
    examples = [read_example(read(key, True)) for key in keys]
    sketches = stable_among(examples, read, keys)
    again = [read(key, False) for key in keys[:REREAD]]
    not_fixed = varying_fields(examples, again) | _masks_in(again[0])

    def described(sketch: Sketch) -> Sketch:
        column = [example.get(sketch.field, []) for example in examples]
        values = [value for row in column for value in row]
        has_scale = sketch.kind in ("values", "number")
        is_fixed = sketch.field not in not_fixed and _is_telling(sketch.kind, values)
        return replace(sketch, is_fixed=is_fixed, scale=_scale_of(values) if has_scale else None)

    return tuple(map(described, sketches))


def replaced_field(ours: Sequence[Sketch], theirs: Sequence[Sketch]) -> Sketch | None:
    """Return one of ``ours`` whose field is fixed and unrelated, while other content is equal.

    Nothing counts if a fixed field is related without being equal. The script has then augmented
    its examples once, as by masking tokens, and the unrelated field may be the labels for that.
    """
    pairs = [pair for pair in _pairs(ours, theirs) if pair[0].kind in CONTENTS]
    fixed = [(own, other) for own, other in pairs if own.is_fixed and other.is_fixed]
    changed = {own.field for own, other in pairs if own.bits != other.bits}
    related = {own.field for own, other in fixed if _beats_chance(own.bits, other.bits)}
    if changed & related or all(own.field in changed for own, _ in pairs):
        return None
    return next((own for own, _ in fixed if own.field not in related), None)


def rescaled_fields(
    ours: Sequence[Sketch], theirs: Sequence[Sketch]
) -> Iterator[tuple[str, int, int]]:
    """Yield the name of each field whose scale differs, with our ``scale`` and theirs."""
    for own, other in _pairs(ours, theirs):
        if own.scale is None or other.scale is None:
            continue
        least = FIXED_SCALES if own.is_fixed and other.is_fixed else RANDOM_SCALES
        if abs(own.scale - other.scale) >= least:
            yield own.field, own.scale, other.scale


def _pairs(ours: Sequence[Sketch], theirs: Sequence[Sketch]) -> list[tuple[Sketch, Sketch]]:
    return [
        (own, other)
        for own in ours
        for other in theirs
        if (own.field, own.kind) == (other.field, other.kind)
    ]


def _beats_chance(ours: str, theirs: str) -> bool:
    equal = [own == other for own, other in zip(ours, theirs, strict=False)]
    return 2 * sum(equal) >= len(equal) + SIGMAS * math.sqrt(len(equal))


def _masks_in(example: object) -> set[str]:
    """Return the fields that are Boolean arrays. Each node may have drawn its own."""
    dtypes = {name: getattr(field, "dtype", "") for name, field in fields_in(example)}
    return {name for name, dtype in dtypes.items() if "bool" in str(dtype)}


def _is_telling(kind: str, values: Sequence[Value]) -> bool:
    """Whether a sketch of these values stands for inputs or targets, rather than for names."""
    if kind in ("class", "id"):
        return False
    if texts := [value for value in values if isinstance(value, str)]:
        return sum(len(text.split()) for text in texts) >= FEWEST_WORDS * len(texts)
    if set(values) <= {0, 1}:  # multi-hot labels in another order have the same quantiles
        return kind == "values"
    return all(abs(value) <= LARGEST_TOKEN for value in values if isinstance(value, int))


def _scale_of(values: Sequence[Value]) -> int | None:
    """Return the power of two that is nearest to the values' mean absolute deviation."""
    array = finite(values)
    deviation = float(abs(array - array.mean()).mean())
    return round(math.log2(deviation)) if deviation else None
