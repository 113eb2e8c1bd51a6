"""Gives a ``LoaderShard`` access to the node's ``ShardCoordinator``, identically on all ranks.

Only the first rank has a coordinator. It broadcasts its answers through the ``RankBroadcast``,
which numbers them, so all ranks must make the same calls in the same order.
"""

import json
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from gradientmail.errors import RunConfigMismatch, SessionClosed
from gradientmail.events import Callback
from gradientmail.features.sharding.assignments import (
    Assignment,
    Assignments,
    Bookmark,
    Rival,
    StepCounter,
)
from gradientmail.features.sharding.generators import SEEDS, global_generators
from gradientmail.features.sharding.grant_queue import (
    TIMEOUT_SECONDS,
    GrantQueue,
    GrantSource,
    PositionRange,
)
from gradientmail.features.sharding.pairs import (
    Pairing,
    have_one_length,
    have_one_order,
    obstacle,
    seem_unrelated,
)
from gradientmail.features.sharding.recognizer import CursorQuery, FoundCursor
from gradientmail.features.sharding.shard_coordinator import ShardCoordinator
from gradientmail.utils.open_sessions import RankBroadcast


@dataclass(slots=True)
class StreamHistory:
    """What a node knows of the streams that it has opened in its session."""

    cursors: set[str] = field(default_factory=set)
    closed_iterators: Counter[str] = field(default_factory=Counter)
    """How many generators of each function it has finished reading."""


@dataclass(slots=True)
class Reader:
    """What one ``LoaderShard`` uses to find its data's cursor and to claim batches from it.

    It also pairs the loader with another of the session that is read in lockstep with it. All ranks
    must make the same calls.
    """

    coordinator: ShardCoordinator | None
    """None on any rank but the first."""
    broadcast: RankBroadcast | None
    seed: int
    samples_seen: int
    steps: StepCounter
    has_run_ended: Callable[[], bool]
    emit: Callback
    neighbors: list[Assignments]
    """The assignments that the session's loops have opened."""
    history: StreamHistory
    is_trainer: bool = False
    """Whether a trainer reads the loader. A trainer restores its position in an epoch itself."""
    accumulation: int = 1
    """The batches per optimizer step. They may belong together, like the repeats of a prompt."""
    is_too_late: bool = False
    """Whether the run was finished before this loop began."""
    epoch: int | None = None
    """As in ``ShardOptions``."""
    number: int = 0
    """How many loaders with the same order had started in the step of the first ``join``."""
    _parted_from: tuple[Assignments, int] | None = None
    """The assignments from which this loader was unpaired, and its group number there."""
    _rivals: list[Rival] = field(default_factory=list)

    @property
    def ranks(self) -> int:
        """The number of processes in the node."""
        return 1 if self.broadcast is None else self.broadcast.ranks

    def find_cursor(self, query: Callable[[], CursorQuery]) -> FoundCursor:
        """Return the cursor of the data that ``query`` describes. Only the first rank calls it.

        Raises ``RunConfigMismatch`` if the node must not read that data.
        """

        def find(coordinator: ShardCoordinator) -> FoundCursor:
            asked = query()._replace(is_too_late=self.is_too_late, epoch=self.epoch)
            return coordinator.find_cursor(asked)

        cursor = FoundCursor(*self.ask_first_rank(find))
        if cursor.refusal:
            raise RunConfigMismatch(cursor.refusal)
        return cursor

    def join(self, pairing: Pairing) -> Bookmark | None:
        """Pair with an open loader and return a bookmark; if None is returned, call ``open``."""
        self._rivals.clear()
        candidates = self._of_own_group() if self._parted_from else self._alike(pairing)
        while candidates:
            other = candidates.pop()
            if error := obstacle(other.pairing, pairing):
                has_one_length = have_one_length(other.pairing, pairing)
                warn = self.emit if seem_unrelated(other.pairing, pairing) else None
                self._rivals.append(Rival(other, error, has_one_length, warn))
                continue
            other.asked += 1
            self.number = self.number or other.asked
            if other.asked not in other.apart:
                self._parted_from = None
                return Bookmark(other, other.asked, pairing)
            self.part_from(other, other.asked)
            candidates = self._of_own_group()
        return None

    def part_from(self, assignments: Assignments, number: int) -> None:
        """From now on, pair only with the loaders that left ``assignments`` along with this one."""
        self._parted_from = assignments, assignments.apart[number]

    def _of_own_group(self) -> list[Assignments]:
        if self._parted_from is None:
            return []
        former, group = self._parted_from
        own = former.groups.get(group)
        return [own] if own is not None and own.is_in_first_step else []

    def _alike(self, pairing: Pairing) -> list[Assignments]:
        """Return the assignments that started in this step with the same order, oldest first."""
        neighbors = self.neighbors
        neighbors[:] = [other for other in neighbors if other.is_in_first_step]

        def indices(_: ShardCoordinator) -> list[int]:
            every = range(-len(neighbors), 0)  # ranks may have closed older ones
            return [index for index in every if have_one_order(neighbors[index].pairing, pairing)]

        return [neighbors[index] for index in self.ask_first_rank(indices)]

    def open(
        self,
        cursor: FoundCursor,
        source: GrantSource,
        cut: Callable[[Iterator[PositionRange]], Iterator[Assignment]],
        pairing: Pairing,
    ) -> Bookmark:
        """Start claiming positions of ``source``, which ``cut`` turns into batches."""
        grant_queue = None if self.coordinator is None else self.coordinator.open(source)
        granted = () if grant_queue is None else grant_queue.pieces(TIMEOUT_SECONDS)
        shared = self._of_first_rank(granted)
        pieces = (PositionRange(*piece) for piece in shared)
        return self._enter(cursor, grant_queue, cut(pieces), pairing)

    def open_undealt(self, numbers: Iterator[int], pairing: Pairing) -> Bookmark:
        """Start reading the batches with these ``numbers``, without a cursor."""
        assignments = (Assignment(number) for number in numbers)
        return self._enter(FoundCursor(name="", batch_size=1), None, assignments, pairing)

    def _enter(
        self,
        cursor: FoundCursor,
        grant_queue: GrantQueue | None,
        more: Iterator[Assignment],
        pairing: Pairing,
    ) -> Bookmark:
        assignments = Assignments(cursor, grant_queue, more, pairing, self.steps)
        assignments.first.rivals += self._rivals
        if self._parted_from is None:
            self.neighbors.append(assignments)
        else:
            former, group = self._parted_from
            former.groups[group] = assignments
            self._parted_from = None
        return assignments.first

    def pass_seeder(self, salt: object) -> Callable[[int], None]:
        """Return a function that seeds the global generators for a pass, equally on all nodes.

        Ranks that were seeded differently keep their offset from the first rank's seed.
        """
        generators = global_generators()
        own = [generator.fingerprint() for generator in generators]
        run, first = self.ask_first_rank(lambda coordinator: (coordinator.first_run_id, own))

        def seed_pass(number: int) -> None:
            seed = zlib.crc32(ascii((run, salt, number)).encode())
            for generator, ours, theirs in zip(generators, own, first, strict=False):
                generator.seed((seed + ours - theirs) % SEEDS)

        return seed_pass

    def ask_first_rank(self, question: Callable[[ShardCoordinator], object]) -> Any:
        """Call ``question`` on the first rank, and broadcast its JSON-serializable result."""
        answers = () if self.coordinator is None else map(question, [self.coordinator])
        return next(self._of_first_rank(answers))

    def _of_first_rank(self, values: Iterable[object]) -> Iterator[Any]:
        if self.broadcast is None:
            return iter(values)
        return _decoded(self.broadcast.share((), map(json.dumps, values), lambda: False))


def _decoded(lines: Iterator[str]) -> Iterator[Any]:
    yield from map(json.loads, lines)
    raise SessionClosed("the first rank of this node has left its loop over the data")
