"""What a node does about its run's end, once its own last rounds are committed.

It has given up its lease by then. So no round waits for it, and nodes that leave together do not
wait for each other.
"""

from enum import Enum, auto

from gradientmail.exchange import layout
from gradientmail.syncer.context import Context
from gradientmail.timing import waits


class EarlyStop(Enum):
    """Why a training ends before its run. It counts only if no other learner trains on."""

    CONVERGED = auto()
    """More training would not help, so the run ends for good."""
    ASKED = auto()
    """The reason is unknown, and may be a time limit. So the run goes on if it is started again."""


async def stop_if_last(context: Context, why: EarlyStop) -> None:
    """End the run, or mark it as stopped, unless another learner is still there."""
    watch = context.watch
    await watch.refresh_leases()
    if watch.roster.present - {context.learner}:
        return
    if why is EarlyStop.CONVERGED:
        await watch.ending.request()
    elif watch.next_round > 0:
        key = layout.stop_key("round", watch.next_round - 1)
        older = set(await context.exchange.keys(layout.STOPS)) - {key}
        await context.exchange.mailbox.put_if_absent(key, b"{}")
        await context.exchange.delete(sorted(older))


async def await_last_round(context: Context) -> None:
    """Let the other learners hand in their last steps, then shut the run. Its end must be due."""
    watch = context.watch
    ending = watch.ending
    await _await_others(context)
    while not ending.is_over:
        if ending.shut_round is None or ending.shut_round < watch.next_round:
            await ending.shut()
        elif watch.roster.others or watch.roster.merger_beats():  # one may commit the open round
            await context.clock.sleep(watch.poll)
        else:
            return


async def _await_others(context: Context) -> None:
    """Wait while other learners send snapshots, but for two periods at most.

    One that sends none gets the longest grace. It may be evaluating, which can take any time.
    """
    watch = context.watch
    last_round = watch.next_round + 2 * len(context.run.fragments)
    busy_round = None
    busy_at = 0.0
    while not watch.ending.is_over and watch.next_round <= last_round:
        await watch.refresh_leases()
        if not watch.roster.others:
            return
        await watch.list_snapshots(watch.next_round)
        durations = context.measurements.slowest()
        patience = waits.longest_grace(durations) + durations.stretch
        if watch.snapshots.others_in(watch.next_round):
            patience = waits.takeover(durations)
        if busy_round != watch.next_round:
            busy_round = watch.next_round
            busy_at = context.clock.now()
        if context.clock.now() - busy_at > patience:
            return
        await context.clock.sleep(watch.poll)
