"""How a leaving node ends a run that is due to end, once its own last rounds are committed.

The node has released its lease by then. So no round waits for it, and nodes that leave together do
not wait for each other.

It waits only so that the other nodes can contribute their last steps. All nodes get the same result
however long it waits, since a node leaves only in the state ``OVER``, when no further round can be
committed. ``polling/run_end.py`` explains the *gate* and the *seal*, which bring that about.
"""

import math
from enum import Enum, auto
from typing import NamedTuple

from gradientmail.exchange import layout
from gradientmail.node.syncer.context import Context
from gradientmail.node.timing import waits

MOST_PERIODS = 2
"""A leaving node waits for the other nodes' steps for at most this many periods."""


class Facts(NamedTuple):
    """The inputs of ``decide``: what a node that leaves an ending run knows of the next round."""

    is_over: bool
    """Whether the round is sealed, or its gate is shut."""
    has_its_length: bool
    """Whether the commits hold ``total_samples``, so that no aggregator skips the gate."""
    is_gate_open: bool
    others_train: bool
    """Whether another learner holds a lease, and ``MOST_PERIODS`` have not passed."""
    others_close: bool
    """Whether another learner or a dedicated aggregator holds a lease."""
    is_overdue: bool
    """Whether this node has waited for the round for longer than it should take."""


class State(Enum):
    """What a node that leaves an ending run does next: wait, block the next round, or leave.

    The node decides anew after each commit.
    """

    AWAIT_STEPS = auto()
    SHUT_GATE = auto()
    AWAIT_COMMIT = auto()
    SEAL = auto()
    OVER = auto()


def decide(facts: Facts) -> State:
    """Choose the next action: shut the gate if that stops every aggregator, else seal the round."""
    if facts.is_over:
        return State.OVER
    if facts.is_gate_open:
        return State.AWAIT_COMMIT if facts.others_close and not facts.is_overdue else State.SEAL
    if facts.others_train and not facts.is_overdue:
        return State.AWAIT_STEPS
    return State.SHUT_GATE if facts.has_its_length else State.SEAL


async def await_last_round(context: Context) -> None:
    """Gather the facts for ``decide`` and act on its answer, until the run is over."""
    poller = context.poller
    ending = poller.ending
    last_awaited = poller.next_round + MOST_PERIODS * len(context.run.fragments)
    awaited = poller.next_round
    began = context.clock.now()
    while True:
        if not ending.is_over:
            await poller.refresh_leases()
        if poller.roster.others and not ending.is_over:
            await poller.list_snapshots(poller.next_round)
        if awaited != poller.next_round:
            awaited = poller.next_round
            began = context.clock.now()
        facts = Facts(
            is_over=ending.is_over,
            has_its_length=ending.has_its_length,
            is_gate_open=ending.is_gate_open,
            others_train=bool(poller.roster.others) and awaited <= last_awaited,
            others_close=bool(poller.roster.others or poller.roster.merger_beats()),
            is_overdue=context.clock.now() - began > _max_wait(context),
        )
        match decide(facts):
            case State.AWAIT_STEPS | State.AWAIT_COMMIT:
                await context.clock.sleep(poller.poll)
            case State.SHUT_GATE:
                await ending.shut_gate()
            case State.SEAL:
                await ending.seal()
            case State.OVER:
                return


def _max_wait(context: Context) -> float:
    """Return how many seconds to wait for the next round.

    If no other learner has sent a snapshot, wait only for the longest grace period. They may be
    evaluating, which can take arbitrarily long.
    """
    poller = context.poller
    durations = context.measurements.slowest()
    if poller.ending.is_gate_open or poller.snapshots.others_in(poller.next_round):
        return waits.takeover(durations)
    return waits.longest_grace(durations) + durations.stretch


async def await_others(context: Context) -> float:
    """Wait until no other node trains, and return the run's progress; 0 if its end is due."""
    poller = context.poller
    while True:
        await poller.refresh_leases()
        await poller.commit_log.read_next()
        if poller.ending.is_due:
            return 0.0
        if not poller.roster.others:
            latest = poller.commit_log.latest
            samples = latest.samples_so_far if latest else 0
            return samples / (context.run.algorithm.total_samples or math.inf)
        await context.clock.sleep(context.settings.steady_poll)


async def mark_early_stop(context: Context) -> None:
    """Write a marker that tells ``status`` of a deliberate early stop. A new commit voids it."""
    await context.poller.commit_log.read_next()
    key = layout.early_stop_key(context.poller.next_round)
    await context.exchange.mailbox.put_if_absent(key, b"{}")
    marks = filter(layout.is_run_key, await context.exchange.keys(layout.EARLY_STOPS))
    await context.exchange.delete(mark for mark in marks if mark < key)
