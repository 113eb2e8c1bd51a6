"""Decides when the aggregator hands its role to another node.

A dedicated aggregator (merger), which ``gradientmail merge`` starts, gets the role as soon as it
sends a new heartbeat. A training node gets it if its link would commit rounds clearly faster, and
one of two conditions holds: the aggregator's link is the bottleneck, or the mailbox is a local
folder for that node but not for the aggregator. In the second case, as on an ssh server, the
pseudo-gradients no longer have to be downloaded at all.
"""

from collections import Counter
from collections.abc import Mapping

from gradientmail.algorithm.diloco import shortest_period
from gradientmail.algorithm.run import ConfiguredRun
from gradientmail.core.exchange.node_ids import is_merger
from gradientmail.core.syncer.polling.roster import Roster
from gradientmail.features.timing import period
from gradientmail.features.timing.controller import capacity_of
from gradientmail.features.timing.fields import TimedRound, TimedSnapshot

QUICKER = 1.5
"""A successor's link must close rounds this many times as fast as the aggregator's."""
ROUNDS = 3
"""A successor's link must be faster in this many consecutive rounds."""
NOISE_SECONDS = 1.0
"""Transfers under this many seconds per round reflect a machine's load more than its bandwidth."""


class Succession:
    """Decides after each of this node's commits whether another node should be the aggregator.

    It prefers a dedicated aggregator, and then a node with a much faster link. It does no I/O.
    """

    def __init__(
        self,
        run: ConfiguredRun,
        traffic: period.Traffic,
        own: str,
        roster: Roster,
        predecessor: str = "",
        *,
        is_remote: bool = False,
    ) -> None:
        """``predecessor`` has handed the role to this node. ``is_remote`` is as in ``Settings``."""
        self._is_remote = is_remote
        self._run = run
        self._traffic = traffic
        self._own = own
        self._roster = roster
        self._outpaced = predecessor
        """The node that handed the role to this faster one. A merger does not get it back."""
        self._beats = roster.merger_beats()
        """Each merger's newest heartbeat when this node got the role. That merger may be dead."""
        self._streaks = Counter[str]()
        """By learner, the consecutive rounds in which its link was clearly faster."""

    def choose(
        self, record: TimedRound, snapshots: Mapping[str, TimedSnapshot], own: period.Capacity
    ) -> str | None:
        """The node that should close the round after this node's commit; None for this one."""
        return self._live_merger() or self._quicker_learner(record, snapshots, own)

    def _live_merger(self) -> str | None:
        """A merger that has renewed its lease during this term, if this node is not one itself."""
        beats = {} if is_merger(self._own) else self._roster.merger_beats()
        if self._outpaced not in beats:
            self._outpaced = ""
        for merger, beat in sorted(beats.items()):
            if beat != self._beats.get(merger) and merger != self._outpaced:
                return merger
        return None

    def _quicker_learner(
        self, record: TimedRound, snapshots: Mapping[str, TimedSnapshot], own: period.Capacity
    ) -> str | None:
        """Return the learner with the fastest link, if a change of aggregator is worthwhile."""

        def period_as_aggregator(node: str, link: period.Capacity) -> float:
            link = period.Capacity(link.uplink, link.downlink)
            trains = not is_merger(node)
            limits = period.limits(self._traffic, link, trains=trains, merges=len(snapshots))
            return max(limits).seconds

        own_period = period_as_aggregator(self._own, own)
        shortest = shortest_period(self._run.algorithm) or period.FEWEST_STEPS
        wanted = shortest * (record.estimates.step or float("inf"))
        wanted = max(wanted, NOISE_SECONDS * len(self._run.fragments))
        holds_up = own_period > period.STEADY * max(
            wanted, record.period.even if record.period else 0
        )
        candidates = {
            learner: snapshot
            for learner, snapshot in snapshots.items()
            if holds_up or (self._is_remote and not snapshot.remote)
        }
        periods = {
            learner: period_as_aggregator(learner, capacity_of(snapshot))
            for learner, snapshot in candidates.items()
            if snapshot.uplink and not snapshot.final and learner != self._own
        }
        quicker = (learner for learner in periods if QUICKER * periods[learner] <= own_period)
        self._streaks = Counter({learner: self._streaks[learner] + 1 for learner in quicker})
        ready = [learner for learner in sorted(periods) if self._streaks[learner] >= ROUNDS]
        return min(ready, key=periods.__getitem__, default=None)
