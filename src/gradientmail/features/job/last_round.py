"""How a leaving node ends a run that is due to end, once its own last rounds are committed.

The node has released its lease by then. So no round waits for it, and nodes that leave together do
not wait for each other.

It waits only so that the other nodes can contribute their last steps. All nodes get the same result
however long it waits, since a node leaves only once the next round is sealed.
"""

import asyncio

from gradientmail.core.syncer import waits
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.syncer import Syncer
from gradientmail.events import TaskFailed
from gradientmail.events.reporting import in_words
from gradientmail.features.job.keys import EARLY_STOPS, early_stop_key, is_key
from gradientmail.features.job.run_end import ending_of
from gradientmail.features.job.stop_reasons import StopReason

MOST_PERIODS = 2
"""A leaving node waits for the other nodes' steps for at most this many periods."""


def request_end(syncer: Syncer) -> asyncio.Task[None]:
    """Ask all nodes to end the run. The task ends once the request is stored."""

    async def work() -> None:
        request = ending_of(syncer.poller).request
        while not ending_of(syncer.poller).is_requested:
            await syncer.context.attempt("end", request, syncer.poller.next_round)

    return syncer.connection.tasks.start_finite(work())


def see_run_out(syncer: Syncer, reason: StopReason, *, ends_run: bool) -> asyncio.Task[None]:
    """Stop taking part in rounds. The task ends once this node knows the run's last round.

    A node that is ``DONE`` first waits for the others to finish the run.
    """

    async def work() -> None:
        syncer.connection.stop_closing.set()
        await syncer.aggregator_ended.wait()
        try:
            if ends_run:  # its request may still be on its way
                await request_end(syncer)
            await syncer.connection.give_up_lease()
            if reason is StopReason.EARLY:
                await mark_early_stop(syncer.context)
            if reason is StopReason.DONE:
                await await_others(syncer.context)
            if ending_of(syncer.poller).is_due:
                await await_last_round(syncer.context)
        except Exception as error:  # the model holds a commit, and the program may save it
            syncer.context.emit(TaskFailed(task="end", error=in_words(error), repeated=False))

    return syncer.connection.tasks.start_finite(work(), max_wait=0.0)


async def await_last_round(context: Context) -> None:
    """Wait for the other nodes' last steps while they come in time, and then seal the run."""
    poller = context.poller
    ending = ending_of(poller)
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
        if ending_of(poller).is_due or not poller.roster.others:
            return
        await context.clock.sleep(context.settings.steady_poll)


async def mark_early_stop(context: Context) -> None:
    """Write a marker that tells ``status`` of a deliberate early stop. A new commit voids it."""
    await context.poller.commit_log.read_next()
    key = early_stop_key(context.poller.next_round)
    await context.exchange.mailbox.put_if_absent(key, b"{}")
    marks = filter(is_key, await context.exchange.keys(EARLY_STOPS))
    await context.exchange.delete(mark for mark in marks if mark < key)
