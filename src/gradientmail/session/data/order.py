"""The shuffle that all nodes share: maps a position in the data order to an example's index.

It is part of the wire format, so it never changes.
"""

from functools import lru_cache
from hashlib import sha256
from random import Random
from struct import unpack

POSITIONS = 2**61
"""A cursor begins below this, so that its positions fit into 64 bits."""
EPOCH_CYCLE = 2**24
"""Data that is made for one epoch begins at a pass whose number, modulo this, is that epoch."""
_WORD = 2**64 - 1


def shuffled(position: int, length: int) -> int:
    """Return the index at ``position``. Each epoch of ``length`` positions is a new permutation.

    That is a Feistel network of four rounds, keyed by the epoch. It permutes the numbers below a
    power of four, and is applied again until the result is below ``length`` (cycle walking).
    """
    epoch, index = divmod(position, length)
    bits = (length.bit_length() + 1) // 2
    while True:
        left, right = divmod(index, 1 << bits)
        for key in _keys(epoch):
            mixed = (right + key) * 0x9E3779B97F4A7C15 & _WORD
            mixed = (mixed ^ mixed >> 32) * 0xBF58476D1CE4E5B9 & _WORD
            left ^= mixed >> (64 - bits)
            left, right = right, left
        index = left << bits | right
        if index < length:
            return index


def new_ones_first(position: int, length: int, known: int) -> int:
    """Like ``shuffled``, but epoch 0 shuffles the indices from ``known`` on among themselves.

    A fork whose data has grown starts at position ``known``, and so reads the new examples first.
    """
    if known <= position < length:
        return known + shuffled(position - known, length - known)
    return shuffled(position, length)


@lru_cache(maxsize=8)
def _keys(epoch: int) -> tuple[int, ...]:
    return unpack("<4Q", sha256(b"%d" % epoch).digest())


def random_epoch(length: int, random: Random) -> int:
    """Return the first position of a random epoch, so that each run gets a different order."""
    return length * random.randrange(max(POSITIONS // length, 1))
