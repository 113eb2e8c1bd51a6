"""Warns of what a cloud bucket may bill for a run: egress, and deleted objects that it retains."""

from collections.abc import Iterator

from gradientmail.algorithm.run import ConfiguredRun
from gradientmail.core.syncer.facts import Fact, RoundRead
from gradientmail.events import MailboxCaution
from gradientmail.features.diagnostics.fields import TalliedRound
from gradientmail.features.timing.costs import EGRESS, GB, costs_of, soft_delete_dollars
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.description import description_of

DAILY_DOLLARS = 20
"""A node speaks of egress that can cost more than this."""


def cost_warnings(store: Mailbox, run: ConfiguredRun) -> Iterator[MailboxCaution]:
    """Yield a warning about what a cloud bucket may bill for keeping deleted objects.

    The run's pace and nodes are not known yet, so the figures are per minute and node.
    """
    soft_delete = description_of(store).soft_delete
    if soft_delete is None:
        return
    traffic = costs_of(run.fragments, run.algorithm).traffic
    base = soft_delete_dollars(traffic.stored / 60)
    per_node = soft_delete_dollars(traffic.deltas / 60)
    cost = (
        f"about {base} a month plus {per_node} for each node, if this model is synced once a minute"
    )
    found = soft_delete(cost)
    yield MailboxCaution(subject=found.subject, detail=found.detail, advice=found.advice)


class Egress:
    """Warns once if this node's downloads could cost over ``DAILY_DOLLARS`` a day in egress fees.

    It measures them over two sync intervals or more.
    """

    def __init__(self, run: ConfiguredRun, cloud: str) -> None:
        self._run = run
        self._parts = costs_of(run.fragments, run.algorithm).parts
        self._cloud = cloud
        self._may_warn = True
        self._since = 0.0
        self._rounds = 0
        self._commit_bytes = 0
        self._delta_bytes = 0

    def observe(self, fact: Fact) -> Iterator[MailboxCaution]:
        """Yield the warning if ``fact`` makes it due."""
        if not (self._may_warn and isinstance(fact, RoundRead)):
            return
        record = TalliedRound.of(fact.record)
        now = record.closed_at
        if not now:
            return
        parts = self._parts
        is_early = record.round < 2 * len(parts) or self._run.schedule.warms_up(record.round)
        if is_early or len(fact.live) < 2 or not 0 < self._since < now:
            self._since = now
            self._rounds = 0
            self._commit_bytes = 0
            self._delta_bytes = 0
            return
        self._rounds += 1
        self._commit_bytes += parts[record.fragment].read
        self._delta_bytes += parts[record.fragment].delta * (len(record.participants) - 1)
        days = (now - self._since) / 86_400
        price = EGRESS[self._cloud]
        follower = self._commit_bytes / GB / days
        aggregator = self._delta_bytes / GB / days
        if self._rounds >= 2 * len(parts) and max(follower, aggregator) * price > DAILY_DOLLARS:
            self._may_warn = False
            yield MailboxCaution(
                subject="egress",
                detail=f"at the current sync interval, this node downloads {follower:,.0f} GB a "
                f"day, or {aggregator:,.0f} GB while it is the aggregator. Outside the "
                f"bucket's region, {self._cloud} charges up to ${follower * price:,.0f} or "
                f"${aggregator * price:,.0f} a day for that egress in America and Europe, and "
                "more elsewhere",
                advice="train in that region. A store with free egress only helps if the "
                "machines' uploads are free too",
            )
