"""A node that trains nothing and only closes rounds: the syncer without a learner."""

import asyncio
from collections.abc import Callable
from random import Random
from typing import cast

from gradientmail import diagnostics
from gradientmail.backend.base import Backend
from gradientmail.clock import MonotonicClock, Offload
from gradientmail.errors import GradientMailError
from gradientmail.events import Closed, Event, RoundCommitted, RoundSeen
from gradientmail.exchange import layout
from gradientmail.learner.handoff import Handoff
from gradientmail.mailbox.base import Mailbox
from gradientmail.run import read_run
from gradientmail.session.arguments import QUICK_POLL, check_formats, for_store
from gradientmail.syncer.joining import find_manifest
from gradientmail.syncer.node import Node
from gradientmail.syncer.scratch.budget import Budget
from gradientmail.syncer.scratch.folder import open_scratch
from gradientmail.syncer.settings import Settings

BEAT_SECONDS = 10.0
"""A closer hands its role to a merger at a new beat, so these come often."""
LEAVE_SECONDS = 50.0
TURNS = 4
"""A merger ends once it has missed so many turns in a row, since each may have stalled the run."""


class Turns:
    """Passes events on, and notes when others have closed rounds since this node's last commit."""

    def __init__(self, announce: Callable[[Event], None], now: Callable[[], float]) -> None:
        self._announce, self._now = announce, now
        self._missed = list[float]()
        """Two beats apart at least, so that the closer had reason to hand over in between."""

    def __call__(self, event: Event) -> None:
        """Note an event."""
        is_later = not self._missed or self._now() - self._missed[-1] > 2 * BEAT_SECONDS
        if isinstance(event, RoundCommitted):
            self._missed.clear()
        elif isinstance(event, RoundSeen) and is_later:
            self._missed.append(self._now())
        self._announce(event)

    def check(self) -> None:
        """Raise if the learners keep having to take over."""
        if len(self._missed) >= TURNS:
            raise GradientMailError(
                "this node does not get its rounds closed, so it leaves them to the learners. Mend "
                "the errors above, or start it on a quicker machine or link"
            )


async def merge(store: Mailbox, backend: Backend, announce: Callable[[Event], None]) -> None:
    """Wait for the run in ``store``, and close its rounds until cancelled."""
    settings = Settings(layout.merger_id(), lease_every=BEAT_SECONDS, quick_poll=QUICK_POLL)
    settings, clock, pool = for_store(settings, store), MonotonicClock(), backend.pool()
    handoff, threaded = Handoff(wake=lambda: None), cast("Offload", asyncio.to_thread)
    announce = turns = Turns(announce, clock.now)
    node = Node(
        store,
        settings,
        handoff,
        clock=clock,
        random=Random(),
        offload=threaded,
        hashing=threaded,
        take=pool.take,
        announce=announce,
    )
    while (manifest := await find_manifest(node.exchange)) is None:
        await clock.sleep(settings.poll_interval)
    run = read_run(manifest)
    check_formats(backend, run.schema, run.algorithm)
    budget = Budget.of_run(run.fragments, run.algorithm.in_flight)
    scratch = await open_scratch(
        budget, "auto", memory=pool.take, gives_way=bool, announce=announce
    )
    try:
        await node.enter(
            run, backend, diagnostics.observer(run, settings, clock, announce), scratch
        )
        await node.hold_lease()
        node.start_closing(backend)
        handoff.anchors.clear()
        while handoff.failure is None:
            turns.check()
            await clock.sleep(settings.poll_interval)
        raise handoff.failure
    finally:
        await node.leave(patience=LEAVE_SECONDS, finish=handoff.failure is None)
        if node.watch is not None:
            announce(
                Closed(learner=settings.learner, rounds_seen=node.watch.next_round - 1, clean=True)
            )
