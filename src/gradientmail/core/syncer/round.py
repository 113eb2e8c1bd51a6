"""One round of the protocol, from the aggregator's side. Start reading here.

The model is cut into P fragments. Round r exchanges fragment ``r mod P``, and makes its next
version. Nodes share only a mailbox, in which an object is created once and never changed.

Every node trains without waiting. When round r is due, its learner copies the fragment
(``learner/snapshots.py``). In the background the node uploads its pseudo-gradient (delta),
the last commit minus that copy, and then creates a small *snapshot record* that names it
(``publisher.py``).

The node that holds the newest claim on the round is the aggregator (``aggregation/election.py``).
It *closes* the round, and so is also called its closer, in the four stages of ``close_round``:

1. **Collect.** It checks and downloads each snapshot as it appears. Once it has a quorum, it waits
   a grace period for the other live nodes (``aggregation/quorum.py``).
2. **Merge.** It combines the pseudo-gradients, and takes one outer step from the fragment's last
   version.
3. **Store.** It uploads the result, under keys that hold its hash. No node reads it yet.
4. **Record.** It creates the round's record, which names the result and the snapshots that made it.
   This one write is the commit. If two nodes close the same round, the first record counts, and
   the other node deletes what it has stored.

Every node polls for that record, downloads the new version (``fetcher.py``), and writes it into
its model at the next step (``learner/aligner.py``). Meanwhile the aggregator claims round
r + 1, and deletes what the run no longer needs (``aggregation/aggregator.py``).

When a node leaves, it may *flush*: it sends a *final* snapshot of each fragment, without waiting
until they are due.

An aggregator may die after any write. Another node takes over when its lease expires, or when no
record has appeared within the takeover timeout:

| it has died                      | that node                                                   |
|----------------------------------|-------------------------------------------------------------|
| before the record                | closes the round again, since the snapshots are still there |
| between the record and its claim | makes the first claim on the next round                     |
| after that claim                 | makes the second one                                        |

It also lists the mailbox, and deletes the garbage that was missed (``aggregation/cleaner.py``).
Payloads that no record names go in a later listing, once their round's are stale.
"""

from collections.abc import AsyncGenerator
from enum import Enum, auto
from typing import NamedTuple

from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.core.syncer.aggregation.election import RoundClaim
from gradientmail.core.syncer.aggregation.outer_state import OuterStateCache
from gradientmail.core.syncer.aggregation.pacing import Pacing
from gradientmail.core.syncer.aggregation.quorum import SnapshotWaiter
from gradientmail.core.syncer.aggregation.round_record import (
    CollectedRound,
    committed,
    participants_of,
    record_of,
)
from gradientmail.core.syncer.aggregation.update_rule import compute
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.plugins import Plugins
from gradientmail.core.syncer.polling.identity import RunIdentity
from gradientmail.events import RoundSuperseded


class RoundParts(NamedTuple):
    """The components that ``close_round`` needs, which an aggregator reuses from round to round."""

    waiter: SnapshotWaiter
    pacing: Pacing
    outer_state: OuterStateCache
    identity: RunIdentity
    plugins: Plugins


class Stage(Enum):
    """The stage of the aggregator's work on a round that ``close_round`` is about to begin."""

    COLLECT = auto()
    MERGE = auto()
    STORE = auto()
    """Includes writing the record."""


class Commit(NamedTuple):
    """A round that this node has committed: its record, the new parameters, and the snapshots."""

    record: RoundRecord
    theta: Payload
    collected: CollectedRound


async def close_round(
    context: Context, parts: RoundParts, claim: RoundClaim
) -> AsyncGenerator[Stage | Commit]:
    """Collect, merge, store and record the claimed round, and yield its ``Commit`` last.

    It yields no ``Commit`` if another node commits the round first, or if this node stops. It also
    yields before each ``Stage``, so that a ``Pipeline`` can work on the next rounds meanwhile.
    """
    number = claim.round
    commit_log = context.poller.commit_log

    # 1. Collect. Meanwhile, load the fragment's last version and its momentum.
    collector = Collector(context, number)
    async with parts.outer_state.loading(number):
        yield Stage.COLLECT
        waited = await parts.waiter.collect(collector)
        if waited is None:
            return  # another node has committed the round, or this one stops
        rule = parts.plugins.update_rule(collector)
        collector.participants = tuple(await rule.weigh(participants_of(collector, parts.plugins)))
        if not await parts.outer_state.is_loaded():
            return  # another node has committed the round

    # 2. Merge. It consumes the old outer state, even if it fails.
    yield Stage.MERGE
    began = context.clock.now()
    rule.read_history()
    step = await context.offload(compute, collector, rule, parts.outer_state.pop())
    del rule  # it refers to the deltas
    collector.release()
    context.own_deltas.cached.pop(number, None)
    merge_seconds = context.clock.now() - began

    # 3. Store
    yield Stage.STORE
    began = context.clock.now() - merge_seconds  # leaves out the wait for the round before
    collected = CollectedRound(collector, claim.attempt, waited, parts.pacing.timing(collector))
    stored = await parts.plugins.store_step(context, number, step)

    # 4. Record
    ours = record_of(collected, step, stored, parts.plugins)
    if not await parts.identity.confirm(commit_log.history.get(number - 1)):
        return  # the run was deleted
    record = await context.poller.lifespan.commit(ours)
    if record is None:  # the run has ended before this round
        await context.exchange.delete(sorted(_payload_keys(ours)))
        return
    if commit_log.next_round == number:
        commit_log.advance(record)
    if unused := _payload_keys(ours) - _payload_keys(record):  # another aggregator was first
        context.emit(RoundSuperseded(round=number))
        await context.exchange.delete(sorted(unused))
        return

    # The record may be another aggregator's, with the same payloads as ours but more snapshots.
    sync_seconds = context.clock.now() - began
    context.measurements.committed(sync_seconds)
    context.own_deltas.release_before(number + 1)
    parts.outer_state.put(record, stored.theta, stored.outer)
    context.emit(committed(record, sync_seconds))
    yield Commit(record, stored.theta, collected)


def _payload_keys(record: RoundRecord) -> set[str]:
    return {ref.key for ref in record.payloads}
