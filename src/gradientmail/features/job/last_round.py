"""How a leaving node ends a run that is due to end, once its own last rounds are committed.

The node has released its lease by then. So no round waits for it, and nodes that leave together do
not wait for each other.

It waits only so that the other nodes can contribute their last steps. All nodes get the same result
however long it waits, since a node leaves only once the next round is sealed.
"""

from gradientmail.core.exchange import layout
from gradientmail.core.syncer import waits
from gradientmail.core.syncer.context import Context

MOST_PERIODS = 2
"""A leaving node waits for the other nodes' steps for at most this many periods."""


async def await_last_round(context: Context) -> None:
    """Wait for the other nodes' last steps while they come in time, and then seal the run."""
    poller = context.poller
    ending = poller.ending
    last_awaited = poller.next_round + MOST_PERIODS * len(context.run.fragments)
    awaited = poller.next_round
    began = context.clock.now()
    while not ending.is_over:
        await poller.refresh_leases()
        if poller.roster.others:
            await poller.list_snapshots(poller.next_round)
        if awaited != poller.next_round:
            awaited = poller.next_round
            began = context.clock.now()
        is_overdue = context.clock.now() - began > _max_wait(context)
        if poller.roster.others and awaited <= last_awaited and not is_overdue:
            await context.clock.sleep(poller.poll)
        else:
            await ending.seal()


def _max_wait(context: Context) -> float:
    """Return how many seconds to wait for the next round.

    If no other learner has sent a snapshot, wait only for the longest grace period. They may be
    evaluating, which can take arbitrarily long.
    """
    poller = context.poller
    durations = context.measurements.slowest()
    if poller.snapshots.others_in(poller.next_round):
        return waits.takeover(durations)
    return waits.longest_grace(durations) + durations.stretch


async def await_others(context: Context) -> None:
    """Wait until the run's end is due, or no other node is left to bring that about."""
    poller = context.poller
    while True:
        await poller.refresh_leases()
        await poller.commit_log.read_next()
        if poller.ending.is_due or not poller.roster.others:
            return
        await context.clock.sleep(context.settings.steady_poll)


async def mark_early_stop(context: Context) -> None:
    """Write a marker that tells ``status`` of a deliberate early stop. A new commit voids it."""
    await context.poller.commit_log.read_next()
    key = layout.early_stop_key(context.poller.next_round)
    await context.exchange.mailbox.put_if_absent(key, b"{}")
    marks = filter(layout.is_run_key, await context.exchange.keys(layout.EARLY_STOPS))
    await context.exchange.delete(mark for mark in marks if mark < key)
