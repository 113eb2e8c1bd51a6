"""Decides when the closer hands its role to another node, and passes on a thin run's outer state.

A merger, the node of ``gradientmail merge``, gets the role as soon as it shows a new sign of life.
A learner gets it if the closer's link holds up the rounds, and its own is clearly quicker.
"""

import asyncio
from collections import Counter
from collections.abc import Mapping
from functools import partial

from gradientmail.exchange.layout import is_merger
from gradientmail.exchange.records import RoundRecord, SnapshotRecord
from gradientmail.exchange.sealing import Payload, Sealed
from gradientmail.syncer import timing
from gradientmail.syncer.context import Context

QUICKER, ROUNDS = 2.0, 3
"""A link must be this many times as quick as the closer's, in so many rounds in a row."""


class Succession:
    """This node's choice of the next closer. Used on the loop's thread."""

    def __init__(self, node: Context) -> None:
        self._node = node
        self._beats: Mapping[str, int | None] = {}
        """Each merger's newest beat when this node got the role. That merger may be dead."""
        self._streaks = Counter[str]()
        self._task: asyncio.Future[bool] | None = None

    def begin(self) -> None:
        """Note that this node has become the closer."""
        self._beats = self._node.watch.roster.merger_beats()
        self._streaks.clear()
        self.cancel()

    def choose(self, record: RoundRecord, snapshots: Mapping[str, SnapshotRecord]) -> str | None:
        """The node that should close the round after this node's commit; None for this one."""
        node = self._node
        if is_merger(node.learner):
            return None
        for merger, beat in sorted(node.watch.roster.merger_beats().items()):
            if beat != self._beats.get(merger):
                return merger
        own = node.pacing.uplink.rate or float("inf")
        nbytes = node.run.stored_bytes(record) + node.run.fragments[record.fragment].delta.nbytes
        holds_up = timing.holds_up(node.pacing.pace(), nbytes / own)
        rates = {
            learner: one.uplink
            for learner, one in snapshots.items()
            if holds_up and one.uplink and one.uplink >= QUICKER * own and not one.final
        }
        self._streaks = Counter({who: self._streaks[who] + 1 for who in rates})
        ready = [who for who in sorted(rates) if self._streaks[who] >= ROUNDS]
        return max(ready, key=rates.__getitem__, default=None)

    async def pass_on(
        self, states: list[tuple[RoundRecord, Payload]], seconds: float | None
    ) -> None:
        """Store outer states. After ``seconds`` this returns, and the uploads go on."""
        if states:
            work = partial(self._store, states)
            self._task = asyncio.ensure_future(self._node.attempt("store", work, -1))
            await asyncio.wait([self._task], timeout=seconds)

    async def _store(self, states: list[tuple[RoundRecord, Payload]]) -> None:
        node = self._node
        while states:
            record, outer = states.pop(0)
            if node.watch.progress.newest(record.fragment) is record:  # else it comes too late
                outer.sole = False  # the store reads the buffer, so no outer step may reuse it
                form = node.run.fragments[record.fragment].outer
                await node.store(Sealed(outer.ref, outer.buffer, outer.buffer, form))

    def cancel(self) -> None:
        """Abandon the uploads."""
        if self._task is not None:
            self._task.cancel()
