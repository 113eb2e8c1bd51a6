"""Decides when the closer hands its role to another node.

A merger, the node of ``gradientmail merge``, gets the role as soon as it shows a new sign of life.
A learner gets it if the closer's link holds up the rounds, and its own would close clearly quicker.
"""

from collections import Counter
from collections.abc import Mapping

from gradientmail.algorithm.diloco import shortest_period
from gradientmail.exchange.layout import is_merger
from gradientmail.exchange.records import RoundRecord, SnapshotRecord
from gradientmail.run import Run
from gradientmail.syncer.watch.roster import Roster
from gradientmail.timing import period
from gradientmail.timing.controller import capacity_of

QUICKER, ROUNDS = 1.5, 3
"""A link must close this many times as quickly as the closer's, in so many rounds in a row."""
NOISE_SECONDS = 1.0
"""Transfers of less than this a round show how busy a machine is, more than how quick its link."""


class Succession:
    """The choice of the next closer, during one term of this node. It does no I/O."""

    def __init__(self, run: Run, own: str, roster: Roster, predecessor: str = "") -> None:
        """``predecessor`` has handed the role to this node."""
        self._run, self._own, self._roster, self._outpaced = run, own, roster, predecessor
        self._beats = roster.merger_beats()
        """Each merger's newest beat when this node got the role. That merger may be dead."""
        self._streaks = Counter[str]()

    def choose(
        self, record: RoundRecord, snapshots: Mapping[str, SnapshotRecord], own: period.Capacity
    ) -> str | None:
        """The node that should close the round after this node's commit; None for this one."""
        beats = {} if is_merger(self._own) else self._roster.merger_beats()
        self._outpaced = self._outpaced if self._outpaced in beats else ""
        for merger, beat in sorted(beats.items()):
            if beat != self._beats.get(merger) and merger != self._outpaced:
                return merger

        def closing(node: str, link: period.Capacity) -> float:
            link, trains = period.Capacity(link.uplink, link.downlink), not is_merger(node)
            found = period.limits(self._run.traffic, link, trains=trains, merges=len(snapshots))
            return max(found).seconds

        mine = closing(self._own, own)
        shortest = shortest_period(self._run.algorithm) or period.FEWEST_STEPS
        wanted = shortest * (record.estimates.step or float("inf"))
        wanted = max(wanted, NOISE_SECONDS * len(self._run.fragments))
        holds_up = mine > period.STEADY * max(wanted, record.period.even if record.period else 0)
        offers = {
            learner: closing(learner, capacity_of(one))
            for learner, one in snapshots.items()
            if holds_up and one.uplink and not one.final and learner != self._own
        }
        quicker = (who for who in offers if QUICKER * offers[who] <= mine)
        self._streaks = Counter({who: self._streaks[who] + 1 for who in quicker})
        ready = [who for who in sorted(offers) if self._streaks[who] >= ROUNDS]
        return min(ready, key=offers.__getitem__, default=None)
