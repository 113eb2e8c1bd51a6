"""The positions that one loop has yet to train on, the same on all ranks of its node."""

import itertools
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from gradientmail.data.dealer import Dealer
from gradientmail.data.hand import Piece, Source
from gradientmail.errors import SessionClosed
from gradientmail.runtime.open_sessions import Board


@dataclass(frozen=True, slots=True)
class Reader:
    """What a loop over data needs of its process's session."""

    dealer: Dealer | None
    """None on any rank but the first."""
    board: Board | None
    seed: int
    samples_seen: int
    is_stopping: Callable[[], bool]
    is_trainer: bool = False
    """A trainer restores its place in an epoch itself."""
    accumulation: int = 1
    """The batches of a step. They may belong together, as the repeats of a prompt do."""

    @property
    def ranks(self) -> int:
        """The processes of the node."""
        return 1 if self.board is None else self.board.ranks


class Positions:
    """A loader reads ``upcoming`` as far ahead as it likes. Only ``advance`` uses them up."""

    def __init__(self, reader: Reader, source: Source) -> None:
        self._hand = hand = None if reader.dealer is None else reader.dealer.open(source)
        self._more: Iterator[Piece] = iter(()) if hand is None else hand.pieces()
        if reader.board is not None:
            self._more = _of_first_rank(reader.board, self._more)
        self._pieces, self._ahead = deque[Piece](), 0

    def upcoming(self) -> Iterator[int]:
        """The positions from the first unused one on. Only the newest such iterator may be used."""
        self._ahead = 0
        for piece in itertools.chain(tuple(self._pieces), iter(self._take, None)):
            for position in range(piece.start, piece.stop):
                self._ahead += 1
                yield position

    def _take(self) -> Piece:
        if (piece := next(self._more, None)) is None:
            raise SessionClosed("the first rank of this node has left its loop over the data")
        self._pieces.append(piece)
        return piece

    def advance(self, count: int) -> None:
        """The node's next step trains on the next ``count`` positions."""
        granted, self._ahead = 0, self._ahead - count
        while count and self._pieces:
            piece = self._pieces.popleft()
            used = min(count, piece.stop - piece.start)
            if piece.start + used < piece.stop:
                self._pieces.appendleft(piece._replace(start=piece.start + used))
            if piece.is_granted:
                granted += used
            count -= used
        if self._hand is not None:
            self._hand.train_on(granted, self._ahead)

    def close(self) -> None:
        """Give the unused positions back."""
        if self._hand is not None:
            self._hand.is_released = True


def _of_first_rank(board: Board, own: Iterator[Piece]) -> Iterator[Piece]:
    """The board numbers what is shared, so all ranks must make their loops in the same order."""
    lines = (f"{one.start} {one.stop} {one.is_granted:d}" for one in own)
    rows = map(str.split, board.share((), lines, lambda: False))
    return (Piece(int(start), int(stop), flag == "1") for start, stop, flag in rows)
