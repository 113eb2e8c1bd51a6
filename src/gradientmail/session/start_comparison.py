"""Compares a node's first batches with those of other nodes, and warns once if they match."""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from gradientmail.backend.base import Parameters
from gradientmail.core.syncer.syncer import Syncer
from gradientmail.events import Callback, SameBatches
from gradientmail.features.diagnostics.fields import Start
from gradientmail.features.diagnostics.same_batches import (
    FEW_LOSSES,
    Description,
    FirstBatches,
    compare,
    compare_with_later,
)
from gradientmail.utils.loop_thread import LoopThread


class StartComparison:
    """Detects nodes that train on identical data, by fingerprints of their first batches.

    It uploads this node's fingerprints, compares them with the other nodes', and emits one warning
    if they are alike. That never fails the node, which has counted steps by then.
    """

    def __init__(
        self,
        syncer: Syncer,
        thread: LoopThread,
        own: Parameters,
        emit: Callback,
        has_resumed: Callable[[], bool],
    ) -> None:
        self._syncer = syncer
        self._thread = thread
        self._emit = emit
        self._has_resumed = has_resumed
        self._has_warned = False
        self._short: Start | None = None
        """This node's description of a few steps, until it has made enough for a full one."""
        self.first_batches = FirstBatches(own, self._begin)

    def _begin(self, described: Description) -> None:
        syncer = self._syncer
        has_resumed = self._has_resumed()
        cursor = self.first_batches.cursor

        def counts(other: str) -> bool:  # a node that resumes may repeat its earlier process
            return not has_resumed or syncer.poller.roster.lives(other)

        async def work() -> None:
            losses = await self._thread.offload(described.losses)
            finite = tuple(filter(math.isfinite, losses))
            own = Start(
                syncer.settings.learner, described.digest, finite, described.examples, cursor
            )
            if losses:
                self._short = own if len(finite) == FEW_LOSSES else None
            self._warn(await compare(syncer.exchange, own, counts))

        self._thread.notify(partial(syncer.start_check, work))

    async def close(self) -> None:
        """At the end of a short job, look for a node that has described its start later."""
        if self._short is not None and not self._has_warned:
            self._warn(await compare_with_later(self._syncer.exchange, self._short))

    def _warn(self, event: SameBatches | None) -> None:
        if event and not self._has_warned:
            self._has_warned = True
            self._emit(replace(event, advice=self.first_batches.advice))
