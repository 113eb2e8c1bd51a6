"""The shuffle that all nodes share: maps a position in the data order to an example's index.

It is part of the wire format, so it never changes.
"""

from functools import lru_cache
from hashlib import sha256
from random import Random

POSITIONS = 2**61
"""A cursor begins below this, so that its positions fit into 64 bits."""
EPOCH_CYCLE = 2**24
"""Data that is made for one epoch begins at a pass whose number, modulo this, is that epoch."""
BLOCK = 4096
"""The positions that are shuffled at once. One at a time would cost a small model a tenth more."""


def shuffled(position: int, length: int) -> int:
    """Return the index at ``position``. Each epoch of ``length`` positions is a new permutation."""
    epoch, place = divmod(position, length)
    return _shuffled_block(epoch, length, place // BLOCK)[place % BLOCK]


@lru_cache(maxsize=16)
def _shuffled_block(epoch: int, length: int, block: int) -> list[int]:
    """Return the indices at one block of an epoch's positions.

    The permutation is a Feistel network of four rounds, keyed by the epoch. It permutes the numbers
    below a power of four, and is applied again until a result is below ``length`` (cycle walking).
    """
    import numpy as np  # the commands start sooner without it

    keys = np.frombuffer(sha256(b"%d" % epoch).digest(), "<u8")
    bits = (length.bit_length() + 1) // 2
    indices = np.arange(block * BLOCK, min((block + 1) * BLOCK, length), dtype=np.uint64)
    walking = np.arange(len(indices))
    while len(walking):
        left, right = np.divmod(indices[walking], 1 << bits)
        for key in keys:
            mixed = (right + key) * np.uint64(0x9E3779B97F4A7C15)
            mixed = (mixed ^ mixed >> 32) * np.uint64(0xBF58476D1CE4E5B9)
            left, right = right, left ^ mixed >> (64 - bits)
        indices[walking] = left << bits | right
        walking = walking[indices[walking] >= length]
    return indices.tolist()


def new_ones_first(position: int, length: int, known: int) -> int:
    """Like ``shuffled``, but epoch 0 shuffles the indices from ``known`` on among themselves.

    A fork whose data has grown starts at position ``known``, and so reads the new examples first.
    """
    if known <= position < length:
        return known + shuffled(position - known, length - known)
    return shuffled(position, length)


def random_epoch(length: int, random: Random) -> int:
    """Return the first position of a random epoch, so that each run gets a different order."""
    return length * random.randrange(max(POSITIONS // length, 1))
