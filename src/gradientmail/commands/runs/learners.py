"""The status of each node (``learner``) of a run, from its lease, its records and the rounds."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise

from gradientmail.core.exchange import layout, node_ids
from gradientmail.core.exchange.records import Beat
from gradientmail.features.admission.liveness import read_beats, timeout_of
from gradientmail.features.departures.causes import LEFT_LOOP
from gradientmail.features.departures.keys import DepartureKey, JournalKey
from gradientmail.features.departures.node_histories import (
    Moment,
    NodeHistory,
    end_of,
    histories_of,
    successors_of,
)
from gradientmail.features.departures.node_states import (
    FEW_ROUNDS,
    PAUSE_SECONDS,
    Case,
    Evidence,
    State,
    classify,
    seems_expired,
)
from gradientmail.features.departures.records import (
    UNPLANNED,
    Departure,
    list_departures,
    list_journal,
    read_departures,
)
from gradientmail.features.diagnostics.model import is_outlier
from gradientmail.features.job.keys import out_among
from gradientmail.node.records import ExtendedExchange, ExtendedParticipant, ExtendedRound

type Contributions = Sequence[tuple[ExtendedRound, ExtendedParticipant]]


@dataclass(frozen=True, slots=True)
class LearnerStatus:
    """What ``status`` shows of one node. The fields are the keys of ``status --json``."""

    learner: str
    state: State
    share: float
    """The share of the newest rounds that it contributed to, not counting any before it joined."""
    steps_per_second: float | None
    tokens_per_second: float | None
    metrics: Mapping[str, float | None]
    """The newest value of each metric; None if that is not finite."""
    seen_seconds: float | None
    """Seconds since its last sign of life. Clock skew between machines may affect this."""
    rejected: tuple[str, ...]
    """Why its snapshots were rejected in the newest rounds."""
    merged_share: float | None
    """The share of its steps that have reached the newest commits; None while that is unknown."""
    scaled: int
    """In how many of the newest rounds its pseudo-gradient was clipped or dropped as an outlier."""
    left_out: int
    """In how many of the newest rounds outlier clipping has left its pseudo-gradient out."""
    departure: Departure | None
    """Why it has left, if it has recorded that."""
    case: Case
    """Why it is in its ``state``: see ``features/departures/node_states.py``."""

    @property
    def is_training(self) -> bool:
        """Whether the node is alive, and contributes to the rounds."""
        return self.case in ("live", "slow")

    @property
    def is_expected(self) -> bool:
        """Whether the node should be training. The run needs no ``gradientmail merge``."""
        return self.state not in ("left", "out") and not node_ids.is_merger(self.learner)

    @property
    def is_alive(self) -> bool:
        """Whether the node should be training, and its lease is known not to have expired."""
        return self.is_expected and self.case not in ("lost", "unknown")

    @property
    def may_have_crashed(self) -> bool:
        """Whether it has left in a way that does not tell an early stop from a caught error."""
        detail = self.departure.detail if self.departure else ""
        return self.case == "left" and detail == LEFT_LOOP.detail

    @property
    def absence(self) -> str:
        """``failed``, ``preempted`` or ``silent`` if the run lacks this node against its will."""
        if self.case == "lost" and self.is_expected:
            return "silent"
        reason = self.departure.reason if self.departure else ""
        return reason if reason in UNPLANNED and self.case in ("failed", "left") else ""


@dataclass(frozen=True, slots=True)
class NodeRecords:
    """What a run's mailbox holds about its nodes, apart from the rounds."""

    beats: Mapping[str, Beat] = field(default_factory=dict)
    out: frozenset[str] = frozenset()
    journal: Sequence[JournalKey] = ()
    departures: Sequence[DepartureKey] = ()
    histories: Mapping[str, NodeHistory] = field(default_factory=dict)
    absences: Mapping[str, Departure] = field(default_factory=dict)
    """The departure of each node that has not come back."""

    def history_of(self, name: str) -> NodeHistory:
        """The records of a node's newest process."""
        return self.histories.get(name, NodeHistory())


@dataclass(frozen=True, slots=True)
class Rounds:
    """The rounds by which the nodes are judged."""

    recent: Sequence[ExtendedRound]
    fragments: int
    in_flight: int = 0
    commit_seconds: float = math.inf
    """The age of the newest round; infinite if it is unknown."""
    earlier: Sequence[ExtendedRound] = ()
    """A sample of the rounds before the ``recent`` ones, in order."""

    @property
    def oldest(self) -> int:
        """The first of the known rounds; 0 if there is none."""
        return min((record.round for record in (*self.earlier, *self.recent)), default=0)

    def seconds_since(self, number: int) -> float:
        """The age of the first known round from ``number`` on, or else of the newest round."""
        records = [record for record in (*self.earlier, *self.recent) if record.round >= number]
        return self.commit_seconds + sum(gaps_of(records))


def gaps_of(records: Sequence[ExtendedRound]) -> list[float]:
    """The seconds between commits. None is negative, although the aggregators' clocks differ."""
    times = [record.closed_at for record in records if record.closed_at]
    return [max(end - start, 0.0) for start, end in pairwise(times)]


async def read_fleet(exchange: ExtendedExchange, leases: Sequence[str]) -> NodeRecords:
    """Read the nodes' records, and their heartbeats among the keys ``leases``."""
    beats = await read_beats(exchange, leases)
    journal = await list_journal(exchange)
    departures = await list_departures(exchange)
    numbers = dict(sorted(layout.beats_among(leases)))
    holders = {name: (numbers[name], beat.token) for name, beat in beats.items()}
    histories = histories_of(journal, departures, holders)
    last = filter(None, (history.departure for history in histories.values()))
    absences = await read_departures(exchange, last)
    return NodeRecords(beats, out_among(leases), journal, departures, histories, absences)


def learners_of(fleet: NodeRecords, rounds: Rounds, now: float) -> tuple[LearnerStatus, ...]:
    """The nodes that hold a lease, are in the recent rounds, are out or are missed, by name."""
    merged: dict[str, list[tuple[ExtendedRound, ExtendedParticipant]]] = {}
    for record in rounds.recent:
        for part in record.participants:
            merged.setdefault(part.learner, []).append((record, part))
    last_rounds = {
        name: record.round
        for record in (*rounds.earlier, *rounds.recent)
        for name in names_in(record)
    }
    present = {*fleet.beats, *fleet.out, *merged}
    present |= {name for record in rounds.recent for name, _ in record.rejected}
    evidence = {
        name: _evidence(name, fleet, rounds, merged.get(name, []), last_rounds.get(name, -1), now)
        for name in sorted({*present, *fleet.histories})
    }

    evidence = _with_watchers(evidence, fleet, last_rounds)
    silent = {
        name: _end_of_silent(fleet.history_of(name), last_rounds.get(name, rounds.oldest), rounds)
        for name, node in evidence.items()
        if classify(node)[0] == "lost" and not node.is_merger
    }
    successors = successors_of(fleet.journal, fleet.departures, silent)

    learners = []
    for name, node in evidence.items():
        is_replaced = name in successors and (name in silent or node.reason in UNPLANNED)
        judged = replace(node, is_replaced=is_replaced)
        status = _learner(name, judged, fleet, rounds, merged.get(name, []), now)
        if name in present or status.absence or status.may_have_crashed:
            learners.append(status)
    return tuple(learners)


def _with_watchers(
    evidence: Mapping[str, Evidence], fleet: NodeRecords, last_rounds: Mapping[str, int]
) -> dict[str, Evidence]:
    """Mark the nodes that were still there when a live node that keeps the journal joined."""
    joins = {name: join.round for name in evidence if (join := fleet.history_of(name).joined)}
    live = (name for name in joins if evidence[name].has_lease and not evidence[name].is_lost)
    since = min((joins[x] for x in live if not seems_expired(evidence[x])), default=math.inf)
    last = {name: max(last_rounds.get(name, -1), joins.get(name, -1)) for name in evidence}
    return {
        name: replace(node, is_watched=last[name] >= since and not node.is_merger)
        for name, node in evidence.items()
    }


def _end_of_silent(history: NodeHistory, last_round: int, rounds: Rounds) -> Moment:
    """A killed node's last snapshots may be merged after its successor has joined."""
    gone_from = history.lost.round if history.lost else last_round + 1
    return end_of(max(gone_from - rounds.in_flight, 0), history.joined)


def names_in(record: ExtendedRound) -> set[str]:
    """The nodes that a round shows to have been alive."""
    names = {*(part.learner for part in record.participants), *dict(record.rejected)}
    return names | {record.merger} if record.merger else names


def _evidence(
    name: str,
    fleet: NodeRecords,
    rounds: Rounds,
    merged: Contributions,
    last_round: int,
    now: float,
) -> Evidence:
    history = fleet.history_of(name)
    departure = fleet.absences.get(name)
    beat = None if departure else fleet.beats.get(name)  # it may have left its lease behind
    lease = beat or Beat()
    own = [record.round for record, _ in merged]
    joined = history.joined.round if history.joined else _round_at(lease.since or 0.0, rounds)
    is_new = lease.since is not None and now - lease.since < PAUSE_SECONDS
    # The rounds before its first may be those of its startup, unless it is old and in few rounds.
    first = own[0] if own and (is_new or beat is None or len(own) >= FEW_ROUNDS) else 0
    numbers = [record.round for record in rounds.recent]
    last_round = max(last_round, joined - 1)
    is_dated = last_round >= rounds.oldest or (history.joined and joined >= rounds.oldest)
    return Evidence(
        is_out=name in fleet.out,
        reason=departure.reason if departure else "",
        is_lost=history.lost is not None,
        has_lease=beat is not None,
        is_merger=node_ids.is_merger(name),
        is_starting=is_new and last_round < joined,
        timeout=timeout_of(lease),
        beat_seconds=None if lease.at is None else now - lease.at,
        commit_seconds=rounds.commit_seconds,
        away_seconds=rounds.seconds_since(last_round) if is_dated else math.inf,
        rounds=len(own),
        possible=len({*own, *(number for number in numbers if number >= max(first, joined))}),
        missed=len([number for number in numbers if number > last_round]),
        missed_seconds=rounds.seconds_since(last_round + 1),
        usual_gap=max((b - a for a, b in pairwise(own) if a >= joined), default=1),
    )


def _round_at(time: float, rounds: Rounds) -> int:
    """The round that was open at ``time``, for a node that has not recorded when it joined."""
    records = (*rounds.earlier, *rounds.recent)
    closed = (record.round for record in records if (record.closed_at or math.inf) < time)
    return max(closed, default=-1) + 1


def _learner(
    name: str, node: Evidence, fleet: NodeRecords, rounds: Rounds, merged: Contributions, now: float
) -> LearnerStatus:
    case, state = classify(node)
    departure = fleet.absences.get(name)
    seen = min(node.away_seconds, math.inf if node.beat_seconds is None else node.beat_seconds)
    if departure and departure.at:
        seen = now - departure.at
    elif case == "lost" and node.beat_seconds is not None:
        # Its last snapshots may be merged long after its death, and its clock may be wrong.
        seen = max(min(node.beat_seconds, node.away_seconds + node.timeout), node.timeout)
    speed = _steps_per_second(merged, fleet.beats.get(name, Beat()).since or 0.0)
    parts = [part for _, part in merged]
    batch = sum(part.tokens for part in parts) / max(sum(part.steps for part in parts), 1)
    has_missed_all = not merged and node.possible > FEW_ROUNDS
    scaled = [part for record, part in merged if part.scale < 1 and is_outlier(record, part)]
    rejected = (why for record in rounds.recent for who, why in record.rejected if who == name)
    return LearnerStatus(
        learner=name,
        state=state,
        share=node.rounds / max(node.possible, 1),
        steps_per_second=speed,
        tokens_per_second=None if speed is None else speed * batch,
        metrics={metric: value for part in parts for metric, value in part.metrics},
        seen_seconds=None if math.isinf(seen) else max(seen, 0.0),
        rejected=tuple(dict.fromkeys(rejected)),
        merged_share=0.0 if has_missed_all else merged_share(merged, rounds.fragments),
        scaled=len(scaled),
        left_out=[part.scale for part in parts].count(0),
        departure=departure,
        case=case,
    )


def merged_share(merged: Contributions, fragments: int) -> float | None:
    """Steps merged ÷ steps made, over all fragments; None for less than a sync interval."""
    if not merged:
        return None
    first_record, first_part = merged[0]
    last_record, _ = merged[-1]
    rounds = last_record.round - first_record.round
    if rounds < fragments:
        return None

    steps_made = 0
    previous_step = first_part.local_step
    starts: dict[int, int] = {}  # by fragment, the steps before its first pseudo-gradient began
    ends: dict[int, int] = {}
    for record, part in merged:
        has_restarted = part.local_step < previous_step
        steps_made += part.steps if has_restarted else part.local_step - previous_step
        previous_step = part.local_step
        starts.setdefault(record.fragment, steps_made - part.steps)
        ends[record.fragment] = steps_made

    # A fragment is merged a sync interval after its steps at the latest, unless rounds were missed.
    period = steps_made * fragments / rounds
    steps_due = sum(
        max(ends.get(fragment, 0) - starts.get(fragment, 0), steps_made - period)
        for fragment in range(fragments)
    )
    steps_merged = sum(part.merged_steps for _, part in merged)
    return min(steps_merged / max(steps_due, 1), 1.0)


def _steps_per_second(merged: Contributions, joined: float) -> float | None:
    """Steps ÷ seconds between the contributions of one process: with pauses, without a flush."""
    timed = [(record.closed_at, part.local_step) for record, part in merged if record.closed_at]
    steps = 0
    seconds = 0.0
    for (start, step_before), (end, step_after) in pairwise(timed):
        has_restarted = step_after < step_before or start < joined < end
        is_flushing = step_before == timed[-1][1]
        if not has_restarted and not is_flushing:
            steps += step_after - step_before
            seconds += end - start
    return steps / seconds if seconds > 0 else None
