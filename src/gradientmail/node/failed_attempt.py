"""Removes a run that was only attempted, so that the next attempt creates it anew.

First attempts often fail, and their weights, options and files must not outlast them. A run counts
as a failed attempt if it has no commit, no parent, no other node, and no node's checkpoint.

A store cannot delete on a condition, so a mark excludes the races. The one node that creates the
mark removes the run. It looks for leases after that, and a joining node looks for the mark after it
has taken its lease, so at least one of them sees the other.
"""

import itertools
from collections.abc import Sequence

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.records import Manifest
from gradientmail.errors import ProtocolError
from gradientmail.events.reporting import inform
from gradientmail.features.admission.keys import FORK_DRAFT, job_mark_key
from gradientmail.features.admission.liveness import Liveness, read_beats, timeout_of
from gradientmail.features.job.fields import JobManifest
from gradientmail.features.job.keys import END
from gradientmail.features.queues.keys import BARRIERS, QUEUE, UNITS
from gradientmail.features.sharding.keys import SEEDS
from gradientmail.node.run_keys import FOLDERS, is_run_key
from gradientmail.utils.clock import Clock
from gradientmail.utils.process_marks import is_other_live_process

CHECKPOINTED = "checkpointed"
"""The mark of a run whose training is in a node's checkpoint, which loads in no other run."""
_REMOVING = "removing-"
STALLED_SECONDS = 60.0
"""After this long, the node that was to remove a run is considered dead."""
POLL_SECONDS = 0.2
_KEPT = (layout.LEASES, QUEUE, UNITS, BARRIERS, SEEDS)
"""These hold requests to the run's nodes, and objects that a script may use before it joins."""


async def may_be_failed_attempt(exchange: Exchange, manifest: Manifest) -> bool:
    """Whether the run holds no training, whatever its nodes do."""
    parent = JobManifest.of(manifest).parent
    if parent is not None and parent.lineage:
        return False
    checkpointed = job_mark_key(manifest.run_id, CHECKPOINTED)
    for key in (layout.round_key(0), END, FORK_DRAFT, checkpointed):
        if await exchange.mailbox.get(key) is not None:
            return False
    # An unfinished copy of a run may have its commits' parameters, but none of their records yet.
    return not (await exchange.rounds_from(0) or await exchange.damage_of(0))


async def remove_if_failed(
    exchange: Exchange, manifest: Manifest, learner: str, clock: Clock
) -> bool:
    """Remove a run that ``may_be_failed_attempt`` unless it has a node. Return if it is gone.

    If another node is removing it, wait for that one.
    """
    # An older process with this node's name may commit until it notices that it is replaced.
    namesakes = await read_beats(exchange, await exchange.keys(layout.beats_prefix(learner)))
    if any(beat.token and is_other_live_process(beat.token) for beat in namesakes.values()):
        return False
    liveness = Liveness(exchange)
    await liveness.ignore_dead(learner)
    if await _has_live_node(exchange, liveness, clock):
        return False
    for turn in itertools.count():
        mark = job_mark_key(manifest.run_id, f"{_REMOVING}{turn}")
        if await exchange.mailbox.put_if_absent(mark, b""):
            break
        if await _await_removal(exchange, manifest, clock):
            return not await _is_stored(exchange, manifest)

    is_replaced = not await _is_stored(exchange, manifest)
    is_joined = await liveness.newly_alive() or not await may_be_failed_attempt(exchange, manifest)
    if not (is_replaced or is_joined):
        marks = job_mark_key(manifest.run_id, _REMOVING)
        folders = [folder for folder in FOLDERS if folder not in _KEPT]
        keys = [key for folder in folders for key in await exchange.keys(folder)]
        # A process that was only paused notices the removal by its heartbeats.
        beats = filter(layout.parse_beat_key, await exchange.keys(layout.LEASES))
        written = (key for key in keys if is_run_key(key) and not key.startswith(marks))
        await exchange.delete([*written, *beats])
        await exchange.delete([layout.MANIFEST])  # last, since other nodes then create the next run
        inform("the run's earlier attempt has ended before its first commit, so it is created anew")
    await exchange.delete(await _removal_marks(exchange, manifest))
    return is_replaced or not is_joined


async def check_not_removed(exchange: Exchange, manifest: Manifest, clock: Clock) -> None:
    """After taking a lease in a run without commits, raise if another node has removed that."""
    await _await_removal(exchange, manifest, clock)
    if not await _is_stored(exchange, manifest):
        raise ProtocolError(
            "the run's first attempt has failed, and another node has created the run anew while "
            "this one was joining. Start this node again"
        )


async def _has_live_node(exchange: Exchange, liveness: Liveness, clock: Clock) -> bool:
    """Believe a lease unless it looks expired. Clocks may differ, so then wait for a heartbeat."""
    beats = await read_beats(exchange, sorted(await liveness.signs()))
    now = clock.wall() or 0.0
    if any(beat.at is None or now - beat.at <= timeout_of(beat) for beat in beats.values()):
        return True
    return bool(await liveness.watch())


async def _await_removal(exchange: Exchange, manifest: Manifest, clock: Clock) -> bool:
    """Wait until no node is about to remove the run. Return False if that takes too long."""
    deadline = clock.now() + STALLED_SECONDS
    while await _removal_marks(exchange, manifest):
        if clock.now() > deadline:
            return False
        await clock.sleep(POLL_SECONDS)
    return True


async def _removal_marks(exchange: Exchange, manifest: Manifest) -> Sequence[str]:
    return await exchange.keys(job_mark_key(manifest.run_id, _REMOVING))


async def _is_stored(exchange: Exchange, manifest: Manifest) -> bool:
    stored = await exchange.manifest()
    return stored is not None and stored.run_id == manifest.run_id
