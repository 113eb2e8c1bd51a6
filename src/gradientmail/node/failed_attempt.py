"""Removes a run that was only attempted, so that the next attempt creates it anew.

First attempts often fail, and their weights, options and files must not outlast them. A run counts
as a failed attempt if it has no commit, no other training node, and no node's checkpoint, and if no
weights are lost with it. ``attempt_guard.py`` explains the verdict that makes this final.

A store cannot delete on a condition, and a late deletion would hit the next run. So nodes take
*turns*, each by creating a mark. A node sends no request after its turn's time, and the others wait
twice as long for it. It looks for leases after it has taken its turn, and a joining node looks for
turns after it has taken its lease, so at least one of them sees the other.
"""

import asyncio
from contextlib import suppress

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.node_ids import are_unnamed_on_one_host
from gradientmail.core.exchange.records import Manifest
from gradientmail.core.syncer.polling.identity import REPLACED
from gradientmail.errors import ProtocolError, RunConfigMismatch
from gradientmail.events.reporting import inform
from gradientmail.features.admission.keys import FORK_DRAFT, job_mark_key
from gradientmail.features.admission.liveness import Liveness, read_beats, timeout_of
from gradientmail.features.admission.refusals import start_over
from gradientmail.features.job.fields import JobManifest
from gradientmail.features.job.keys import END
from gradientmail.features.model_state.keys import BLOBS_STATES, CONSTANTS, MODEL_FILES
from gradientmail.features.queues.keys import BARRIERS, QUEUE, UNITS
from gradientmail.features.sharding.keys import SEEDS
from gradientmail.node.attempt_guard import CHECKPOINTED, FAILED, decide, has_failed, verdict_on
from gradientmail.node.run_keys import FOLDERS, is_run_key
from gradientmail.utils.clock import Clock
from gradientmail.utils.process_marks import is_other_live_process

_TURN = "removing-"
TURN_SECONDS = 30.0
"""The time of the first turn. Each later one has this much more, so that a slow store gets done."""
POLL_SECONDS = 0.5
_KEPT = (layout.LEASES, QUEUE, UNITS, BARRIERS, SEEDS)
"""These hold requests to the run's nodes, and objects that a script may use before it joins."""
_FORKED = (FORK_DRAFT, layout.BLOBS_INIT, BLOBS_STATES, MODEL_FILES, CONSTANTS)
"""What ``fork --new-job`` stores."""


async def may_be_failed_attempt(exchange: Exchange, manifest: Manifest) -> bool:
    """Whether the run holds no training, whatever its nodes do."""
    if (verdict := await verdict_on(exchange.mailbox, manifest.run_id)) is not None:
        return verdict == FAILED
    parent = JobManifest.of(manifest).parent
    if parent is not None and parent.lineage and not await _has_draft(exchange):
        return False
    for key in (layout.round_key(0), END):
        if await exchange.mailbox.get(key) is not None:
            return False
    # An unfinished copy of a run may have its commits' parameters, but none of their records yet.
    return not (await exchange.rounds_from(0) or await exchange.damage_of(0))


async def remove_if_failed(
    exchange: Exchange, manifest: Manifest, learner: str, clock: Clock
) -> None:
    """Remove a run that ``may_be_failed_attempt``, unless it has a node or another one's weights.

    It may wait for long, so the caller must read the manifest again.
    """
    liveness = Liveness(exchange, only_training=True)
    if not await has_failed(exchange.mailbox, manifest.run_id) and (
        await _is_handed_over(exchange, manifest, learner)
        or await _has_live_node(exchange, liveness, learner, clock)
    ):
        return
    while await _is_stored(exchange, manifest):
        turn = await _await_turns(exchange, manifest, clock)
        keys = await _written_keys(exchange, manifest)
        with suppress(TimeoutError):
            async with asyncio.timeout(TURN_SECONDS * (turn + 1)):
                if await exchange.mailbox.put_if_absent(_turn_key(manifest, turn), b""):
                    if await _declare_failed(exchange, manifest, liveness):
                        await _remove(exchange, keys)
                    await exchange.delete(_turn_key(manifest, each) for each in range(turn + 1))
                    return


async def check_not_removed(exchange: Exchange, manifest: Manifest, clock: Clock) -> None:
    """After taking a lease in a run without commits, raise if another node has given that up."""
    await _await_turns(exchange, manifest, clock)
    is_given_up = await has_failed(exchange.mailbox, manifest.run_id)
    if is_given_up or not await _is_stored(exchange, manifest):
        raise ProtocolError(REPLACED)


def check_whose_weights(manifest: Manifest, learner: str, address: str) -> None:
    """Raise if the node, whose weights differ from an idle attempt's, may be its corrected retry.

    A run that begins in mid-job stays for its creator. Without names, that may be this very node.
    """
    parent = JobManifest.of(manifest).parent
    is_mid_job = parent is not None and parent.samples > 0 and not parent.lineage  # so no fork
    if is_mid_job and are_unnamed_on_one_host(manifest.created_by, learner):
        raise RunConfigMismatch(
            "an earlier process on this machine has begun the run in mid-job with other weights, "
            "and has ended before its first commit.\nTo train those weights, give this node a "
            f"name, with --node or learner_id=.\n{start_over(address)}"
        )


async def _is_handed_over(exchange: Exchange, manifest: Manifest, learner: str) -> bool:
    """Whether another node has begun the run in mid-job, with weights that this one may lack."""
    is_others = JobManifest.of(manifest).parent is not None and manifest.created_by != learner
    return is_others and not await _has_draft(exchange)


async def _has_draft(exchange: Exchange) -> bool:
    """Whether ``fork --new-job`` has stored the run's weights. They outlast any attempt."""
    return await exchange.mailbox.get(FORK_DRAFT) is not None


async def _has_live_node(
    exchange: Exchange, liveness: Liveness, learner: str, clock: Clock
) -> bool:
    """Believe a lease unless it looks expired. Clocks may differ, so then wait for a heartbeat."""
    # An older process with this node's name may commit until it notices that it is replaced.
    namesakes = await read_beats(exchange, await exchange.keys(layout.beats_prefix(learner)))
    if any(beat.token and is_other_live_process(beat.token) for beat in namesakes.values()):
        return True
    await liveness.ignore_dead(learner)
    beats = await read_beats(exchange, sorted(await liveness.signs()))
    now = clock.wall() or 0.0
    if any(beat.at is None or now - beat.at <= timeout_of(beat) for beat in beats.values()):
        return True
    return bool(await liveness.watch())


async def _declare_failed(exchange: Exchange, manifest: Manifest, liveness: Liveness) -> bool:
    """Return whether the run is still stored, and has failed for good."""
    verdict = await verdict_on(exchange.mailbox, manifest.run_id)
    # A node of an earlier release stores no verdict before it commits.
    is_open = verdict is None and await may_be_failed_attempt(exchange, manifest)
    if is_open and not await liveness.newly_alive():
        verdict = await decide(exchange.mailbox, manifest.run_id, FAILED)
    return verdict == FAILED and await _is_stored(exchange, manifest)


async def _written_keys(exchange: Exchange, manifest: Manifest) -> list[str]:
    """The attempt's objects and heartbeats, without the turns and any attempt's verdict."""
    folders = [folder for folder in FOLDERS if folder not in _KEPT]
    keys = [key for folder in folders for key in await exchange.keys(folder)]
    spared = (job_mark_key(manifest.run_id, _TURN), *(_FORKED if FORK_DRAFT in keys else ()))
    written = (key for key in keys if not (key.startswith(spared) or key.endswith(CHECKPOINTED)))
    beats = filter(layout.parse_beat_key, await exchange.keys(layout.LEASES))
    return [*filter(is_run_key, written), *beats]


async def _remove(exchange: Exchange, keys: list[str]) -> None:
    await exchange.delete(keys)
    await exchange.delete([layout.MANIFEST])  # last, since other nodes then create the next run
    inform("the run's earlier attempt has ended before its first commit, so it is created anew")


async def _await_turns(exchange: Exchange, manifest: Manifest, clock: Clock) -> int:
    """Wait until no node has its turn, or the run is gone. Return the number of the next turn."""
    prefix = job_mark_key(manifest.run_id, _TURN)
    deadlines = dict[int, float]()
    while marks := await exchange.keys(prefix):
        numbers = (mark.removeprefix(prefix) for mark in marks)
        turn = max(map(int, filter(str.isdecimal, numbers)), default=0) + 1
        deadline = deadlines.setdefault(turn, clock.now() + 2 * TURN_SECONDS * turn)
        if clock.now() > deadline or not await _is_stored(exchange, manifest):
            return turn
        await clock.sleep(POLL_SECONDS)
    return 0


def _turn_key(manifest: Manifest, turn: int) -> str:
    return job_mark_key(manifest.run_id, f"{_TURN}{turn}")


async def _is_stored(exchange: Exchange, manifest: Manifest) -> bool:
    stored = await exchange.manifest()
    return stored is not None and stored.run_id == manifest.run_id
