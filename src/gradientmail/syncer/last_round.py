"""What a node does about its run's end, once its own last rounds are committed.

It has given up its lease by then. So no round waits for it, and nodes that leave together do not
wait for each other.
"""

from gradientmail.exchange import layout
from gradientmail.syncer.context import Context
from gradientmail.timing import waits


async def mark_early_stop(context: Context) -> None:
    """Tell ``status`` that training has stopped on purpose. The next commit outdates the mark."""
    await context.watch.progress.read_next()
    key = layout.early_stop_key(context.watch.next_round)
    await context.exchange.mailbox.put_if_absent(key, b"{}")
    marks = filter(layout.is_run_key, await context.exchange.keys(layout.EARLY_STOPS))
    await context.exchange.delete(mark for mark in marks if mark < key)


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
