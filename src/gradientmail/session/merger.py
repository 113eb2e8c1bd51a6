"""A node that trains nothing and only closes rounds: the syncer without a learner."""

import asyncio
from collections.abc import Callable
from random import Random
from typing import cast

from gradientmail import diagnostics
from gradientmail.backend.base import Backend
from gradientmail.clock import MonotonicClock, Offload
from gradientmail.events import Closed, Event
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


async def merge(store: Mailbox, backend: Backend, announce: Callable[[Event], None]) -> None:
    """Wait for the run in ``store``, and close its rounds until cancelled."""
    settings = Settings(layout.merger_id(), lease_every=BEAT_SECONDS, quick_poll=QUICK_POLL)
    settings, clock, pool = for_store(settings, store), MonotonicClock(), backend.pool()
    handoff, threaded = Handoff(wake=lambda: None), cast("Offload", asyncio.to_thread)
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
            await clock.sleep(settings.poll_interval)
        raise handoff.failure
    finally:
        await node.leave(patience=LEAVE_SECONDS, finish=handoff.failure is None)
        if node.watch is not None:
            announce(
                Closed(learner=settings.learner, rounds_seen=node.watch.next_round - 1, clean=True)
            )
