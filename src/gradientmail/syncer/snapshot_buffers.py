"""Prepares the next snapshot's buffer in advance, so that ``step`` only has to copy into it."""

import asyncio

from gradientmail.learner.handoff import Blank, Handoff, rounds_held
from gradientmail.syncer.context import Context
from gradientmail.timing.due import publishable


class Blanks:
    """Puts a blank into the handoff before the learner needs it. Used on the loop's thread."""

    def __init__(self, node: Context, handoff: Handoff) -> None:
        self._node = node
        self._handoff = handoff
        self._preparing = asyncio.Lock()
        self.seen = rounds_held(handoff.anchors)
        """The newest round whose commit was posted to the learner."""

    def next_round(self, seen: int = -1) -> int | None:
        """The round that the learner publishes next, once it has all posted commits and ``seen``.

        None if the learner needs another commit first.
        """
        return publishable(self._handoff.publishing, max(seen, self.seen), self._node.run.in_flight)

    async def prepare(self, seen: int = -1) -> None:
        """Prepare the buffer for ``next_round(seen)``."""
        node, blanks = self._node, self._handoff.blanks
        if (number := self.next_round(seen)) is None:
            return
        fragment = node.run.fragments[node.run.schedule.fragment(number)]
        async with self._preparing:
            if fragment.index not in blanks:
                blanks.clear()  # a round went by that the learner did not publish
                blank = await node.offload(Blank.of, fragment, node.backend, node.exchange.take)
                blanks[fragment.index] = blank
