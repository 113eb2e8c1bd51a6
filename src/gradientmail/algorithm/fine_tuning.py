"""Tells a fine-tuning from the training of a new model, by the weights that a run starts from.

A run is a *fine-tuning* if it trains adapters beside a frozen base, or if its matrices have been
trained before. The rows of a new matrix are drawn independently, and training correlates them.
For independent rows of ``n`` elements, ``n·cos²`` has a mean of 1 and a variance of at most 2.
"""

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from random import Random
from statistics import fmean

from gradientmail.algorithm.spectral import matrix_shape
from gradientmail.backend.base import Array, Backend
from gradientmail.utils.schema import TensorSpec
from gradientmail.utils.slices import byte_offset, whole_of, whole_schema

FROZEN = 2
"""Frozen weights must outnumber the added ones this many times. A moving average only doubles."""
UNFROZEN = 4
"""Adapters may be trained with this many large matrices of the base, such as its embedding and its
head. If those are pretrained, they do not count as added weights."""
NARROW = 5
"""An adapter's matrix is at least this many times as long as wide, or begins as zero."""
ADAPTERS = 1 / 3
"""Over this share of the matrices must be such. A new model beside a frozen teacher has few."""
MATRICES = 24
ROWS = 48
COLUMNS = 512
"""Only a corner of this many rows and columns is read, in a sample of this many matrices."""
FEWEST = 8
"""A matrix with fewer rows or columns shows nothing."""
SIGMAS = 6
"""Rows are correlated if their mean ``n·cos²`` is this many standard errors above 1."""
TRAINED = 0.25
"""Over this share of the matrices must be correlated, since a new model may have a table of sines.
In published language, speech and image models, more than half are."""


def is_fine_tuning(backend: Backend, arrays: Mapping[TensorSpec, Array], frozen: int) -> bool:
    """Whether a run of these tensors and slices, plus ``frozen`` weights, is a fine-tuning job."""
    matrices = [spec for spec in whole_schema(arrays) if min(matrix_shape(spec.shape)) >= FEWEST]
    is_trained = partial(_is_trained, backend, arrays)
    if frozen:
        largest = sorted(matrices, key=lambda matrix: matrix.count)[-UNFROZEN:]
        of_base = sum(matrix.count for matrix in largest if is_trained(matrix))
        added = sum(spec.count for spec in arrays) - of_base
        if frozen > FROZEN * added and _are_adapters(backend, arrays):
            return True
    sample = Random(0).sample(matrices, min(len(matrices), MATRICES))
    verdicts = [verdict for verdict in map(is_trained, sample) if verdict is not None]
    return sum(verdicts) > TRAINED * len(verdicts)


def _is_trained(
    backend: Backend, arrays: Mapping[TensorSpec, Array], matrix: TensorSpec
) -> bool | None:
    """Whether the rows of ``matrix`` are correlated; None if too few of them vary."""
    corner = itertools.islice(_rows(backend, arrays, matrix), ROWS)
    rows = [_centered_unit(row) for row in corner if min(row) < max(row)]
    return _are_correlated(rows) if len(rows) >= FEWEST else None


def _are_adapters(backend: Backend, arrays: Mapping[TensorSpec, Array]) -> bool:
    """Whether these are no model of their own. Vectors alone never are."""
    verdicts = dict[TensorSpec, bool]()
    for spec, array in arrays.items():
        whole = whole_of(spec)
        short, long = sorted(matrix_shape(whole.shape))
        if short > 1:
            verdicts[whole] = long >= NARROW * short or backend.sum_of_squares(array) == 0
    return not verdicts or sum(verdicts.values()) > ADAPTERS * len(verdicts)


def _rows(
    backend: Backend, arrays: Mapping[TensorSpec, Array], matrix: TensorSpec
) -> Iterator[list[float]]:
    """The first ``COLUMNS`` elements of each row of ``matrix``, which may be cut."""
    _, width = matrix_shape(matrix.shape)
    columns = min(width, COLUMNS)
    buffer = memoryview(bytearray(4 * columns))
    widened = backend.array(buffer, "F32", (columns,))
    for spec in sorted((spec for spec in arrays if whole_of(spec) == matrix), key=byte_offset):
        for start in range(0, spec.count, width):
            row = backend.part(arrays[spec], start, start + columns)
            backend.accumulate(widened, row, keep=0.0, scale=1.0)
            yield list(buffer.cast("f"))


def looks_trained(corner: Sequence[Sequence[float]]) -> bool:
    """Whether the rows in this corner of one matrix are correlated."""
    rows = [_centered_unit(row) for row in corner if len(row) >= FEWEST and min(row) < max(row)]
    return len(rows) >= FEWEST and _are_correlated(rows)


def _centered_unit(row: Sequence[float]) -> list[float]:
    mean = fmean(row)
    centered = [value - mean for value in row]
    norm = math.hypot(*centered)
    return [value / norm for value in centered]


def _are_correlated(rows: Sequence[Sequence[float]]) -> bool:
    freedom = len(rows[0]) - 1  # the mean has taken one degree
    squares = [freedom * math.sumprod(x, y) ** 2 for x, y in itertools.combinations(rows, 2)]
    return fmean(squares) > 1 + SIGMAS * math.sqrt(2 / len(squares))
