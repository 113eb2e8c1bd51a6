"""What a loop over data needs of its session, in the same way on all ranks of a node.

Only the first rank has a dealer. It posts its answers on the board, which numbers them, so all
ranks must ask the same things in the same order.
"""

import json
import zlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from gradientmail.data.assignments import Assignment, Assignments, Bookmark, Pairing
from gradientmail.data.dealer import Dealer
from gradientmail.data.generators import SEEDS, global_generators
from gradientmail.data.grant_queue import PositionRange, Source
from gradientmail.data.recognizing import CursorQuery, FoundCursor
from gradientmail.errors import SessionClosed
from gradientmail.runtime.open_sessions import Board


@dataclass(frozen=True, slots=True)
class Reader:
    """One process's way to the run's cursors."""

    dealer: Dealer | None
    """None on any rank but the first."""
    board: Board | None
    seed: int
    samples_seen: int
    has_run_ended: Callable[[], bool]
    open_assignments: list[Assignments]
    """The assignments of this session's open loops, which a loader with the same order joins."""
    is_trainer: bool = False
    """A trainer restores its place in an epoch itself."""
    accumulation: int = 1
    """The batches of a step. They may belong together, as the repeats of a prompt do."""

    @property
    def ranks(self) -> int:
        """The number of processes in the node."""
        return 1 if self.board is None else self.board.ranks

    def find_cursor(self, query: Callable[[], CursorQuery]) -> FoundCursor:
        """The cursor of the data that ``query`` describes. Only the first rank calls that."""
        return FoundCursor(*self.ask_first_rank(lambda dealer: dealer.find_cursor(query())))

    def join(self, *pairings: Pairing) -> Bookmark | None:
        """A bookmark in the assignments of a loader that this one is read side by side with."""

        def newest_partner(_: Dealer) -> int | None:
            for index, assignments in reversed(list(enumerate(self.open_assignments))):
                if any(map(assignments.admits, pairings)):
                    return index - len(self.open_assignments)  # ranks may have closed older ones
            return None

        index = self.ask_first_rank(newest_partner)
        return None if index is None else Bookmark(self.open_assignments[index])

    def open(
        self,
        source: Source,
        cut: Callable[[Iterator[PositionRange]], Iterator[Assignment]],
        pairing: Pairing,
    ) -> Bookmark:
        """Begin to claim positions of ``source``, which ``cut`` turns into batches."""
        grant_queue = None if self.dealer is None else self.dealer.open(source)
        shared = self._of_first_rank(() if grant_queue is None else grant_queue.pieces())
        pieces = (PositionRange(*piece) for piece in shared)
        assignments = Assignments(
            source.name, grant_queue, cut(pieces), pairing, on_close=self.open_assignments.remove
        )
        self.open_assignments.append(assignments)
        return Bookmark(assignments)

    def pass_seeder(self, salt: object) -> Callable[[int], None]:
        """A function that seeds the global generators for a pass, alike on all nodes.

        Ranks whose generators were seeded differently keep their distance from the first rank.
        """
        generators = global_generators()
        own = [generator.fingerprint() for generator in generators]
        run, first = self.ask_first_rank(lambda dealer: (dealer.first_run_id, own))

        def seed_pass(number: int) -> None:
            seed = zlib.crc32(ascii((run, salt, number)).encode())
            for generator, ours, theirs in zip(generators, own, first, strict=False):
                generator.seed((seed + ours - theirs) % SEEDS)

        return seed_pass

    def ask_first_rank(self, question: Callable[[Dealer], object]) -> Any:
        """The first rank's answer to ``question``. It must be a value of JSON."""
        answers = () if self.dealer is None else map(question, [self.dealer])
        return next(self._of_first_rank(answers))

    def _of_first_rank(self, values: Iterable[object]) -> Iterator[Any]:
        if self.board is None:
            return iter(values)
        return _decoded(self.board.share((), map(json.dumps, values), lambda: False))


def _decoded(lines: Iterator[str]) -> Iterator[Any]:
    yield from map(json.loads, lines)
    raise SessionClosed("the first rank of this node has left its loop over the data")
