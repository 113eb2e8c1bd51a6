"""Works out from a run's journal and departures what became of each node, and who replaced whom.

Events are ordered by rounds, never by clocks. Within a round, a join counts the departures that
came before it.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from gradientmail.features.departures.keys import DepartureKey, JournalKey
from gradientmail.features.departures.records import UNPLANNED

JOINED = "joined"
"""A process has joined. ``number`` counts the departures that it found for the open round."""
MERGES = "merges"
"""A process has committed ``round``, but not the round before."""
LOST = "lost"
"""Another node saw this process's lease expire at the heartbeat ``number``. ``round`` is the first
round after the node's last contribution."""

type Moment = tuple[int, int]
"""A round, and how many departures of that round have happened by then at least."""


@dataclass(frozen=True, slots=True)
class NodeHistory:
    """The records of a node's newest process. The published implementation stores none."""

    joined: JournalKey | None = None
    departure: DepartureKey | None = None
    lost: JournalKey | None = None


def histories_of(
    journal: Sequence[JournalKey],
    departures: Sequence[DepartureKey],
    leases: Mapping[str, tuple[int, str | None]],
) -> dict[str, NodeHistory]:
    """Return the history of each node that has a record or a lease.

    The records are sorted. ``leases`` has the number and the token of each node's newest heartbeat.
    """
    entries = defaultdict[tuple[str, str], list[JournalKey]](list)
    left = defaultdict[str, list[DepartureKey]](list)
    for entry in journal:
        entries[entry.learner, entry.kind].append(entry)
    for departure in departures:
        left[departure.learner].append(departure)

    histories = {}
    for name in {*(entry.learner for entry in journal), *left, *leases}:
        joins = entries[name, JOINED]
        losses = entries[name, LOST]
        if name in leases:
            beat, token = leases[name]
            own = [loss for loss in losses if (loss.number, loss.token) == (beat, token or "")]
            histories[name] = NodeHistory(
                joined=next((join for join in joins if join.token == token), None),
                departure=next((each for each in left[name] if each.token == token), None),
                lost=min(own, default=None),
            )
        else:
            histories[name] = _without_lease(joins, left[name], losses)
    return histories


def _without_lease(
    joins: Sequence[JournalKey], departures: Sequence[DepartureKey], losses: Sequence[JournalKey]
) -> NodeHistory:
    began = {join.token: moment_of(join) for join in joins}
    newest = max(began.values(), default=(0, 0))

    def start_of(departure: DepartureKey) -> Moment:
        """A process has recorded no join if it has failed at once, or writes no journal."""
        return began.get(departure.token, (departure.round, 0))

    last = (each for each in departures if start_of(each) >= newest)
    departure = max(last, key=lambda each: (start_of(each), each.token not in began), default=None)
    lost = max((loss for loss in losses if began.get(loss.token, (0, 0)) == newest), default=None)
    return NodeHistory(joins[-1] if joins else None, departure, lost)


def moment_of(join: JournalKey) -> Moment:
    """When a process has joined."""
    return join.round, join.number


def end_of(round_number: int, join: JournalKey | None) -> Moment:
    """When a process has ended in this round: after those who joined no later than it did."""
    if join is not None and join.round >= round_number:
        return join.round, join.number + 1
    return round_number, 1


def successors_of(
    journal: Sequence[JournalKey], departures: Sequence[DepartureKey], silent: Mapping[str, Moment]
) -> dict[str, str]:
    """Return the node that has taken the place of each failed, preempted or ``silent`` node.

    A node that restarts takes its own place. Any other node that joins takes the place that became
    vacant last, but that of a preempted node only if no node has failed or is silent.
    """
    joins = [entry for entry in journal if entry.kind == JOINED]
    by_token = {join.token: join for join in joins}
    events = [(moment_of(join), True, join.learner, JOINED) for join in joins]
    events += [(moment, False, name, LOST) for name, moment in silent.items()]
    events += [
        (end_of(each.round, by_token.get(each.token)), False, each.learner, each.reason)
        for each in departures
        if each.reason in UNPLANNED
    ]
    members: set[str] = set()
    vacant: dict[str, str] = {}  # the reasons, in the order of their events
    successors: dict[str, str] = {}
    for _, is_join, name, reason in sorted(events):
        if not is_join:
            members.add(name)
            vacant[name] = reason
        elif name in members:
            vacant.pop(name, None)
        else:
            members.add(name)
            successors.pop(name, None)
            if vacant:
                replaced = min(reversed(vacant), key=lambda other: vacant[other] == "preempted")
                del vacant[replaced]
                members.remove(replaced)
                successors[replaced] = name
    return successors
