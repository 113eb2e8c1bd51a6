"""Estimates the CPU memory that a node needs, and chooses the scratch folder to offload to."""

import tempfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal, Self

from gradientmail.core.algorithm.precision import QUANTIZED
from gradientmail.core.syncer.memory import DOWNLOADS, deltas_in_memory
from gradientmail.events import Event, MemoryPlanned, MemoryShort, ScratchFailed
from gradientmail.features.scratch.machine import IN_MEMORY, available_memory, file_system
from gradientmail.features.scratch.mapped_files import MappedFiles, room_in
from gradientmail.features.timing.costs import Costs
from gradientmail.utils.pool import PIECE

type Where = Path | Literal["auto"] | None
"""A session's ``scratch``: a folder, "auto" to let the node choose, or None for memory."""

SCRATCH_FROM = 640 * 2**20
"""If anchors and outer state take this many bytes or more, "auto" looks for a scratch folder."""
PINNED_SHARE = 0.25
"""A GPU reads a file only through a copy by the CPU. So "auto" keeps a GPU node's state in pinned
memory if it takes at most this share of the available memory."""
REPORTED_FROM = 64 * 2**20
"""If a joining node expects to need this many bytes or more, it reports its estimate."""
STAGING = 32
"""A thread of the pool takes up to this many bytes for each element of a piece."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Budget:
    """The sizes in bytes that decide how much memory a node takes in addition to its model."""

    anchors: int
    outer: int
    """The outer state of all fragments, which only the aggregator holds."""
    theta: int
    """The size of the largest fragment's parameters. ``delta`` is the size of the largest delta,
    and ``fp32`` that of the largest fragment in float32."""
    delta: int
    fp32: int
    in_flight: int
    prefetches: bool = False
    accumulators: int = 0
    """The largest tensors of a fragment in float32, one for each thread of the pool."""
    staging: int = 0
    """The temporary memory of the pool's threads, for the chunks that they work on."""
    is_thin: bool = False
    is_pinned: bool = False
    ranks: int = 1
    """The number of the node's ranks that run on this machine."""
    rounded: Self | None = None
    """The same sizes in RAM, where an allocator may round them up. File sizes are exact."""

    @classmethod
    def of_run(
        cls,
        costs: Costs,
        threads: int = 1,
        footprint: Callable[[int], int] = int,
        *,
        ranks: int = 1,
    ) -> Self:
        """The budget of a node in a run with these costs; see ``BufferPool.footprint``."""
        fragments = costs.parts
        counts = [
            sorted((spec.count for spec in fragment.specs), reverse=True) for fragment in fragments
        ]
        largest_tensor = max(map(max, counts))
        largest_fragment = max(map(sum, counts))
        busy_elements = min(threads * min(largest_tensor, PIECE), largest_fragment)

        def sized(size: Callable[[int], int]) -> Self:
            return cls(
                anchors=sum(size(fragment.theta) for fragment in fragments),
                outer=sum(size(fragment.outer) for fragment in fragments),
                theta=max(size(fragment.theta) for fragment in fragments),
                delta=max(size(fragment.delta) for fragment in fragments),
                fp32=size(4 * largest_fragment),
                in_flight=min(costs.options.in_flight, len(fragments)),
                accumulators=max(
                    sum(size(4 * count) for count in tensors[:threads]) for tensors in counts
                ),
                staging=STAGING * busy_elements,
                is_thin=costs.is_thin,
                ranks=ranks,
                prefetches=costs.options.adaptive and costs.options.delta_dtype in QUANTIZED,
            )

        return replace(sized(int), rounded=sized(footprint))

    @property
    def working(self) -> int:
        """Bytes of the accumulators, and of the payloads of one commit."""
        outer = self.outer * self.theta // max(self.anchors, 1)
        update = self.delta if self.is_thin else 0
        return self.accumulators + self.theta + update + outer

    @property
    def disk(self) -> int:
        """Bytes in the aggregator's scratch folder."""
        return self.anchors + self.outer + self.working

    @property
    def other_ranks(self) -> int:
        """Bytes needed by all ranks but the first: each holds a commit, and its carry's origin.

        That applies to replicas. A rank with a shard holds only its share of those, and of the
        snapshots.
        """
        return (self.ranks - 1) * 2 * (self.rounded or self).theta

    def follower(self, files: MappedFiles | None) -> int:
        """Bytes of unevictable memory that this node needs while another node is the aggregator."""
        if self.rounded is not None:
            return self.rounded.follower(files)
        # Each round in flight holds a copy of its fragment and a delta. A commit may also arrive.
        transit = self.in_flight * (self.theta + self.delta) + self.theta + self.staging
        if files is None:
            return transit + self.anchors + self.other_ranks
        return max(transit, min(DOWNLOADS * self.theta, self.anchors)) + self.other_ranks

    def aggregator(self, files: MappedFiles | None) -> int:
        """Bytes of unevictable memory that this node needs while it is the aggregator."""
        if self.rounded is not None:
            return self.rounded.aggregator(files)
        others = min(sum(deltas_in_memory(self.delta, self.fp32)), 64) - 1
        if self.prefetches:  # it holds the next round's deltas too
            others += min(deltas_in_memory(self.delta, self.fp32)[0], 64)
        always = self.follower(files) + others * self.delta
        if files is None:
            return always + self.outer + self.accumulators + self.theta
        return always if files.writable else always + self.working


def place_buffers(budget: Budget, where: Where) -> tuple[MappedFiles | None, list[Event]]:
    """Return the node's scratch files (None to use memory) and the events that report the choice.

    This call blocks.
    """
    available = available_memory()
    events = list[Event]()
    folder = default_folder(budget, available) if where == "auto" else where
    fault = "" if folder is None else _prepare(folder)
    if fault:
        events.append(ScratchFailed(folder=str(folder), error=fault))
        folder = None
    files = None if folder is None else MappedFiles(folder)
    needs = estimate(budget, files, available)
    if needs.closer_bytes >= REPORTED_FROM or files is not None:
        events.append(needs)
    return files, events


def estimate(budget: Budget, files: MappedFiles | None, available: int | None) -> MemoryPlanned:
    """Return the estimate as an event; ``MemoryShort`` if merging would exceed ``available``."""
    room = budget.disk
    if files is not None:
        with suppress(OSError):
            room = room_in(files.folder)
    lacking = max(budget.disk - room, 0)
    # What does not fit on the disk stays in memory, except outer state that the mailbox has.
    in_mailbox = 0 if budget.is_thin else budget.outer
    aggregator = budget.aggregator(files) + min(lacking, budget.disk - in_mailbox)
    kind = MemoryShort if available is not None and available < aggregator else MemoryPlanned
    return kind(
        follower_bytes=budget.follower(files) + max(budget.anchors - room, 0),
        closer_bytes=aggregator,
        available_bytes=available,
        scratch=None if files is None else str(files.folder),
        scratch_bytes=budget.disk,
        scratch_lacks_bytes=lacking,
        other_ranks_bytes=budget.other_ranks,
    )


def default_folder(budget: Budget, available: int | None) -> Path | None:
    """The system's folder for temporary files, if the model is large and the folder has room.

    If the node's state would also fit in memory, the folder is used only if the state takes at most
    half of its free space. The rest remains for the user's checkpoints.
    """
    fits = available is None or budget.aggregator(None) <= available
    if fits and budget.anchors + budget.outer < SCRATCH_FROM:
        return None
    if budget.is_pinned and available and budget.aggregator(None) <= PINNED_SHARE * available:
        return None
    with suppress(OSError):
        folder = temporary_folder()
        if folder and room_in(folder) >= (2 * budget.disk if fits else budget.anchors):
            return folder
    return None


def temporary_folder() -> Path | None:
    """The system's folder for temporary files; None unless it has one on a disk."""
    with suppress(OSError):
        folders = Path(tempfile.gettempdir()), Path("/var/tmp")  # noqa: S108
        return next((folder for folder in folders if file_system(folder) not in IN_MEMORY), None)
    return None


def broken_link(folder: Path) -> str:
    """Describes a dangling link at or above ``folder``; empty if there is none."""
    for path in (folder, *folder.parents):
        if path.is_symlink() and not path.exists():
            return f"{path} is a link to {path.readlink()}, which does not exist"
    return ""


def _prepare(folder: Path) -> str:
    """Create the folder. Returns why it is unusable, or an empty string."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=folder).close()
    except FileExistsError:
        return broken_link(folder) or "it is a file"
    except OSError as error:
        return error.strerror or repr(error)
    return (
        "it keeps its files in memory (such as tmpfs)" if file_system(folder) in IN_MEMORY else ""
    )
