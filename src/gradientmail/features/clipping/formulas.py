"""The formulas of outlier clipping (the guard), which keeps one node from corrupting the model.

A pseudo-gradient (delta) is an outlier, or *long*, if its norm is over 3 times the expected ``R``::

    R = max(median over the round's other pseudo-gradients, the fragment's reference)

The *reference* is the usual norm in the fragment's earlier rounds. Nodes that all change together
raise each other's ``R``. A node that goes on as before has the reference on its side. The norm does
not tell the cause of an outlier, but the direction does: a node with something new to teach points
the same way in one sync interval after another, and one whose learning rate is too high does not.
Its *persistence* is the cosine between its successive outliers.

One node may train a head or the rows of a slice that the others only decay. That proves nothing.
So where a fragment has such a part, a pseudo-gradient is an outlier only if it is also one in the
tensors that most nodes train, or over its whole sync interval.
"""

import math
from array import array
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from random import Random
from statistics import median_high, median_low
from typing import NamedTuple

from gradientmail.arithmetic.chunks import Chunk, each_chunk
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.formulas import scaled
from gradientmail.arithmetic.library import Array
from gradientmail.arithmetic.operations import dot, sum_of_squares
from gradientmail.arithmetic.stored import Stored
from gradientmail.utils.schema import BLOCK

CLIP_RATIO = 3.0
"""A delta is long, and is clipped, above this multiple of its expected norm."""
DROP_RATIO = 8.0
"""A delta that does not persist is left out above this multiple of its expected norm."""
PERSISTENT = 0.8
"""A learner's long deltas persist if the cosine between them is at least this."""
DECAY = 0.9
"""A delta is mere weight decay if its cosine with the parameters is above this."""
BUCKETS = 127
"""The size of a sketch. It is prime, so that a matrix's column spreads over all buckets."""


class Move(NamedTuple):
    """The norm of a node's pseudo-gradient, and the steps and samples that produced it."""

    norm: float
    steps: int
    tokens: int
    local_step: int = 0


def expected(own: Move, other: Move) -> float:
    """The norm that ``own`` may have if its learner is as healthy as that of ``other``.

    More steps move further, and smaller batches are noisier. A doubt counts for ``own``.
    """
    steps = own.steps / other.steps
    noise = math.sqrt(steps * other.tokens / own.tokens)
    return other.norm * max(steps, 1.0) * max(noise, 1.0)


def long_deltas(moves: Mapping[str, Move], reference: Move | None) -> dict[str, float]:
    """``norm / R`` by learner, for the long deltas. All norms must be positive."""
    # Large rounds are compared with an even sample, so that the time stays linear.
    by_norm = sorted(moves, key=lambda learner: moves[learner])
    sample = by_norm[:: len(moves) // 32 + 1]
    ratios: dict[str, float] = {}
    for learner, own in moves.items():
        others = [expected(own, moves[other]) for other in sample if other != learner]
        norm = median_high(others) if others else 0.0
        if reference:
            norm = max(norm, expected(own, reference))
        if 0 < CLIP_RATIO * norm < own.norm:
            ratios[learner] = own.norm / norm
    return ratios


def whole_period(moves: Collection[Move]) -> Move:
    """One learner's moves of different fragments, as one move."""
    longest = max(moves, key=lambda move: move.steps)
    return longest._replace(norm=math.hypot(*(move.norm for move in moves)))


def is_mere_decay(device: Device, delta: Stored, theta: Stored) -> bool:
    """Whether ``delta`` only shrinks ``theta``, or is zero."""
    squares = sum_of_squares(device, delta)
    norms = math.sqrt(squares * sum_of_squares(device, theta))
    return squares == 0 or dot(device, delta, theta) > DECAY * norms


def scale(ratio: float, persistence: float | None) -> float:
    """The factor for a long delta. ``persistence`` is None until its learner has sent two.

    A persistent delta is clipped only at ``8²·R``. Any other is clipped to ``R``, or left out if it
    is over ``8·R`` and known not to persist.
    """
    if persistence is None:
        return 1 / ratio
    if persistence >= PERSISTENT:
        return min(DROP_RATIO**2 / ratio, 1.0)
    return 0.0 if ratio > DROP_RATIO else 1 / ratio


def next_reference(moves: Collection[Move], reference: Move | None) -> Move | None:
    """The reference after a round, given the deltas that were not long.

    It rises with the majority. It falls only with the majority of those that are at least half as
    old as the oldest, since a newcomer's rate may still be warming up.
    """
    if not moves:
        return reference
    oldest = max(move.local_step for move in moves)
    settled = median_high(move for move in moves if 2 * move.local_step >= oldest)
    return max(median_low(moves), min(settled, reference or settled))


def sketch(device: Device, tensors: Iterable[Stored], norm: float) -> bytes:
    """A count sketch of the direction of a delta's ``tensors``, in signed bytes.

    It roughly keeps cosines.
    """
    random = Random(0)

    def fold(tensors: Iterable[Stored], width: int, factor: float) -> Array:
        """Cut the tensors into rows of ``width``, and sum these with random signs."""
        sums: list[Array] = []
        for tensor in tensors:
            rows = range(0, tensor.size, width)
            signs = array("f", (1 if random.random() < 0.5 else -1 for _ in rows))
            work = partial(_signed_rows, tensor, width, signs, factor)
            sums += each_chunk(device, work, tensor.size, multiple=width * BLOCK)
        return sum(sums)

    # Two folds need far fewer random signs than one.
    wide = fold(tensors, BUCKETS**2, factor=1 / norm)
    buckets = fold([Stored("F32", wide.size, wide.data.cast("B"))], BUCKETS, factor=1.0).tolist()
    largest = max(map(abs, buckets)) or 1.0
    return array("b", (round(127 * bucket / largest) for bucket in buckets)).tobytes()


def _signed_rows(
    tensor: Stored, width: int, signs: "array[float]", factor: float, chunk: Chunk
) -> Array:
    """Sum a chunk's rows of ``width``, each times ``factor`` and its sign. The sum is NumPy's."""
    values = scaled(chunk.read(tensor), factor)
    rows = chunk.xp.pad(values, [(0, -values.shape[0] % width)]).reshape(-1, width)
    own = memoryview(signs)[chunk.start // width :][: rows.shape[0]]
    rows *= chunk.device.put(own.cast("B"), "F32").reshape(-1, 1)
    return chunk.device.to_numpy(rows.sum(0))


def cosine(first: bytes, second: bytes) -> float:
    """The cosine of two sketches; 0 if they cannot be compared."""
    x = array("b", first)
    y = array("b", second)
    norms = math.hypot(*x) * math.hypot(*y)
    return math.sumprod(x, y) / norms if norms and len(x) == len(y) else 0.0
