"""Prepares the next snapshot's buffer in advance, so that ``step`` only has to copy into it."""

import asyncio

from gradientmail.backend.base import Backend
from gradientmail.core.learner.due import publishable
from gradientmail.core.learner.shared_state import SharedState, SnapshotBuffer, rounds_held
from gradientmail.core.run import Run
from gradientmail.utils.buffers import Take
from gradientmail.utils.clock import Offload


class SnapshotBuffers:
    """Allocates the next snapshot's host buffer in advance, and puts it into ``SharedState``.

    ``step`` then copies a fragment without allocations or page faults. Used on the background
    thread.
    """

    def __init__(
        self, run: Run, shared_state: SharedState, backend: Backend, take: Take, offload: Offload
    ) -> None:
        self._run = run
        self._backend = backend
        self._take = take
        self._offload = offload
        self._shared_state = shared_state
        self._preparing = asyncio.Lock()
        self.seen = rounds_held(shared_state.anchors)
        """The newest round whose commit was posted to the learner."""

    def next_round(self, seen: int = -1) -> int | None:
        """The round that the learner publishes next, once it has all posted commits and ``seen``.

        None if the learner needs another commit first.
        """
        return publishable(self._shared_state.publishing, max(seen, self.seen), self._run.in_flight)

    async def prepare(self, seen: int = -1) -> None:
        """Prepare the buffer for ``next_round(seen)``."""
        prepared = self._shared_state.snapshot_buffers
        round_number = self.next_round(seen)
        if round_number is None:
            return
        fragment = self._run.fragments[self._run.schedule.fragment(round_number)]
        async with self._preparing:
            if fragment.index not in prepared:
                prepared.clear()  # a round went by that the learner did not publish
                buffer = await self._offload(SnapshotBuffer.of, fragment, self._backend, self._take)
                prepared[fragment.index] = buffer
