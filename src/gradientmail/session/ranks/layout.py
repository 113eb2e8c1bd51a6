"""Which rank of a node holds which piece of each tensor, and how pieces travel between ranks.

A *piece* is the block of a tensor that one rank holds: its shard, or all of a replicated tensor.
The *leader* is the node's first rank. This module does no I/O.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import NamedTuple

from gradientmail.backend.pieces import Piece
from gradientmail.utils.schema import Schema
from gradientmail.utils.slices import locate

LEADER = 0
"""The leader's index among the ranks of its node."""


class RankPieces(NamedTuple):
    """One rank's description of its model: the whole tensors, and the block of each it holds."""

    rank: int
    schema: Schema
    pieces: Mapping[str, Piece]


class Hop(NamedTuple):
    """One rank's part in moving a tensor's shard: receive from ``source``, send to ``target``.

    Both are indices of ranks. None means that there is nothing to receive, or nothing to send.
    """

    tag: int
    name: str
    piece: Piece
    source: int | None
    target: int | None


@dataclass(frozen=True, slots=True)
class Layout:
    """Which ranks of a node hold each distinct, non-empty shard (``Piece``) of every tensor.

    It also gives the routes for gathering a snapshot on the first rank, and for distributing a
    commit from there.
    """

    holders: Mapping[str, Mapping[Piece, Sequence[int]]]
    """``holders[name][piece]`` lists the indices of the ranks that hold the piece, ascending."""

    def gathering(self, names: Iterable[str], index: int) -> Iterator[Hop]:
        """The hops of rank ``index`` when the leader gathers a snapshot.

        Only the first holder of a piece sends it.
        """
        for tag, name in enumerate(names):
            for piece, (first, *_) in self._pieces(name):
                if first == LEADER:
                    continue
                if index == LEADER:
                    yield Hop(tag, name, piece, source=first, target=None)
                elif index == first:
                    yield Hop(tag, name, piece, source=None, target=LEADER)

    def scattering(self, names: Iterable[str], index: int) -> Iterator[Hop]:
        """The hops of rank ``index`` when the leader distributes a commit.

        Each piece goes from the leader to its first holder, and from each holder to the next. The
        leader thus sends each byte once, however many replicas there are.
        """
        for tag, name in enumerate(names):
            for piece, holders in self._pieces(name):
                followers = [holder for holder in holders if holder != LEADER]
                route = [None, LEADER, *followers, None]
                if followers and index in route:
                    place = route.index(index)
                    yield Hop(tag, name, piece, source=route[place - 1], target=route[place + 1])

    def _pieces(self, name: str) -> Iterator[tuple[Piece, Sequence[int]]]:
        """Yield the non-empty pieces of a tensor or of a slice, each with its holders."""
        tensor, rows = locate(name, self.holders)
        for piece, holders in self.holders[tensor].items():
            shared = piece.within(rows)
            if 0 not in shared.shape:
                yield shared, holders


def layout_of(ranks: Sequence[RankPieces]) -> Layout:
    """The layout of these ranks; ``ValueError`` unless they hold one whole model together."""
    for other in ranks[1:]:
        _check_has_tensors_of(ranks[0], other)
        _check_has_tensors_of(other, ranks[0])
    holders: dict[str, dict[Piece, list[int]]] = {}
    for spec in ranks[0].schema:
        pieces = holders.setdefault(spec.name, {})
        for index, rank in enumerate(ranks):
            piece = rank.pieces[spec.name]
            if 0 not in piece.shape:
                pieces.setdefault(piece, []).append(index)
        if any(piece.overlaps(other) for piece, other in combinations(pieces, 2)):
            raise ValueError(
                f"the ranks' pieces of {spec.name!r} overlap or interleave. Shard it in the same "
                "way on all ranks, with the placements Shard and Replicate"
            )
        held = sum(math.prod(piece.shape) for piece in pieces)
        count = math.prod(spec.shape)
        if held != count:
            raise ValueError(
                f"the ranks of the group hold {held} of the {count} elements of {spec.name!r}. "
                "Pass a group with all ranks that the model is sharded over, or leave group out"
            )
    return Layout(holders)


def _check_has_tensors_of(reference: RankPieces, other: RankPieces) -> None:
    """Raise ``ValueError`` if ``other`` lacks a tensor that ``reference`` exchanges."""
    known = set(other.schema)
    for spec in reference.schema:
        if spec not in known:
            raise ValueError(
                f"rank {reference.rank} exchanges {spec.name!r} as {spec} "
                f"and rank {other.rank} does not. All ranks of a node need the same model, "
                "with the same frozen parameters and the same option buffers. Pipeline stages "
                "cannot be one node: use fully_shard (FSDP2) or tensor parallelism"
            )
