"""Prepares the next snapshot's buffer in advance, so that ``step`` only has to copy into it."""

import asyncio

from gradientmail.context import Context
from gradientmail.handoff import Blank, Handoff
from gradientmail.run import arrays_over
from gradientmail.runtime.pages import touch


class Blanks:
    """Puts a blank into the handoff before the learner needs it. Used on the loop's thread."""

    def __init__(self, node: Context, handoff: Handoff) -> None:
        """Buffers come from the node's exchange."""
        self._node = node
        self._handoff = handoff
        self._preparing = asyncio.Lock()

    def next_round(self, seen: int) -> int | None:
        """The round that the learner publishes next, once it has seen round ``seen``.

        None if the learner needs another commit first.
        """
        number = max(self._handoff.publishing, seen) + 1
        ahead = min(self._node.run.algorithm.in_flight, len(self._node.run.fragments))
        return number if number <= seen + ahead else None

    async def prepare(self, seen: int) -> None:
        """Prepare the next snapshot's buffer, assuming that the learner has seen round ``seen``."""
        number = self.next_round(seen)
        if number is None:
            return  # the learner waits for a commit, and needs no buffer yet
        fragment = self._node.run.schedule.fragment(number)
        blanks = self._handoff.blanks
        async with self._preparing:
            if fragment in blanks:
                return
            for other in tuple(blanks):  # a round went by that the learner did not publish
                blanks.pop(other, None)
            blanks[fragment] = await self._node.offload(self.make, fragment)

    def make(self, fragment: int) -> Blank:
        """Allocate a buffer for a fragment and touch all its pages. Safe on any thread."""

        def warm(nbytes: int) -> memoryview:
            buffer = self._node.exchange.take(nbytes)
            touch(buffer)
            return buffer

        theta = self._node.run.fragments[fragment].theta
        buffer = theta.blank(warm)
        return Blank(buffer, arrays_over(self._node.backend, buffer, theta))
