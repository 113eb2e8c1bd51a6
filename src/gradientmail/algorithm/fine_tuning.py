"""Tells a fine-tuning from the training of a new model, by the weights that a run starts from.

A run is a *fine-tuning* if it trains adapters or a head beside a frozen base, or if its matrices
have been trained before. The rows of a new matrix are drawn independently, and training correlates
them. For independent rows of ``n`` elements, ``n·cos²`` has a mean of 1, and its variance is at
most 2.
"""

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from random import Random
from statistics import fmean, median

from gradientmail.algorithm.merging.spectral import matrix_shape
from gradientmail.arithmetic.chunks import each_chunk
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.operations import sum_of_squares
from gradientmail.arithmetic.stored import Stored
from gradientmail.utils.schema import TensorSpec
from gradientmail.utils.slices import byte_offset, whole_of, whole_schema

FROZEN = 2
"""Frozen weights must outnumber the added ones this many times. A moving average only doubles."""
UNFROZEN = 4
"""Adapters may be trained with this many large matrices of the base, such as its embedding and its
head. If those are pretrained, they do not count as added weights."""
NARROW = 5
"""An adapter's matrix has this many times as many inputs as outputs, or the reverse."""
ADAPTERS = 2 / 3
"""Over this share of the matrices must be narrow. One that begins as zero also stands for its
partner. A new model beside a frozen teacher has fewer."""
HEAD_MATRICES = 4
HEAD_FROZEN = 20
"""A head or projector has few matrices and no kernels, and its base is this many times as large."""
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
HIGH_RATE = 0.01
"""Adam's learning rate is high from this share of a typical weight on. In benchmarks, ``Sum`` wins
at 0.006 and loses at 0.013."""


def is_fine_tuning(device: Device, tensors: Mapping[TensorSpec, Stored], frozen: int) -> bool:
    """Whether a run of these tensors and slices, plus ``frozen`` weights, is a fine-tuning job."""
    if _has_frozen_base(device, tensors, frozen):
        return True
    found = (_is_trained(device, tensors, matrix) for matrix in _sample(tensors))
    verdicts = [verdict for verdict in found if verdict is not None]
    return sum(verdicts) > TRAINED * len(verdicts)


def is_high_rate(
    device: Device, tensors: Mapping[TensorSpec, Stored], frozen: int, adam_rate: float
) -> bool:
    """Whether Adam moves a whole model as fast as in pretraining. Adapters always move far."""
    rows = [next(_rows(device, tensors, matrix)) for matrix in _sample(tensors)]
    typical = median([math.hypot(*row) / math.sqrt(len(row)) for row in rows] or [math.inf])
    return adam_rate > HIGH_RATE * typical and not _has_frozen_base(device, tensors, frozen)


def _matrices(tensors: Mapping[TensorSpec, Stored]) -> list[TensorSpec]:
    return [spec for spec in whole_schema(tensors) if min(matrix_shape(spec.shape)) >= FEWEST]


def _sample(tensors: Mapping[TensorSpec, Stored]) -> list[TensorSpec]:
    matrices = _matrices(tensors)
    return Random(0).sample(matrices, min(len(matrices), MATRICES))


def _has_frozen_base(device: Device, tensors: Mapping[TensorSpec, Stored], frozen: int) -> bool:
    """Whether the tensors are adapters or a head beside so many ``frozen`` weights."""
    if not frozen:
        return False
    matrices = _matrices(tensors)
    largest = sorted(matrices, key=lambda matrix: matrix.count)[-UNFROZEN:]
    of_base = sum(matrix.count for matrix in largest if _is_trained(device, tensors, matrix))
    added = sum(spec.count for spec in tensors) - of_base
    if frozen > FROZEN * added and _are_adapters(device, tensors):
        return True
    return frozen > HEAD_FROZEN * added and _is_head(matrices)


def _is_trained(
    device: Device, tensors: Mapping[TensorSpec, Stored], matrix: TensorSpec
) -> bool | None:
    """Whether the rows of ``matrix`` are correlated; None if too few of them vary."""
    corner = itertools.islice(_rows(device, tensors, matrix), ROWS)
    rows = [_centered_unit(row) for row in corner if min(row) < max(row)]
    return _are_correlated(rows) if len(rows) >= FEWEST else None


def _are_adapters(device: Device, tensors: Mapping[TensorSpec, Stored]) -> bool:
    """Whether these are no model of their own. Vectors alone never are."""
    votes = dict[TensorSpec, int]()
    for spec, tensor in tensors.items():
        whole = whole_of(spec)
        if min(matrix_shape(whole.shape)) > 1:
            short, long = sorted(whole.shape)[-2:]  # of a kernel, these are usually the channels
            votes[whole] = 2 if sum_of_squares(device, tensor) == 0 else int(long >= NARROW * short)
    return not votes or sum(votes.values()) > ADAPTERS * len(votes)


def _is_head(matrices: Sequence[TensorSpec]) -> bool:
    has_kernel = any(sum(size > 1 for size in matrix.shape) > 2 for matrix in matrices)
    return len(matrices) <= HEAD_MATRICES and not has_kernel


def _rows(
    device: Device, tensors: Mapping[TensorSpec, Stored], matrix: TensorSpec
) -> Iterator[list[float]]:
    """The first ``COLUMNS`` elements of each row of ``matrix``, which may be cut."""
    _, width = matrix_shape(matrix.shape)
    columns = min(width, COLUMNS)
    for spec in sorted((spec for spec in tensors if whole_of(spec) == matrix), key=byte_offset):
        for start in range(0, spec.count, width):
            yield _numbers(device, tensors[spec].part(start, start + columns))


def _numbers(device: Device, row: Stored) -> list[float]:
    [numbers] = each_chunk(device, lambda chunk: chunk.read(row).tolist(), row.size)
    return numbers


def _centered_unit(row: Sequence[float]) -> list[float]:
    mean = fmean(row)
    centered = [value - mean for value in row]
    norm = math.hypot(*centered)
    return [value / norm for value in centered]


def _are_correlated(rows: Sequence[Sequence[float]]) -> bool:
    freedom = len(rows[0]) - 1  # the mean has taken one degree
    squares = [freedom * math.sumprod(x, y) ** 2 for x, y in itertools.combinations(rows, 2)]
    return fmean(squares) > 1 + SIGMAS * math.sqrt(2 / len(squares))
