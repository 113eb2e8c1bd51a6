"""The formulas that choose a run's sync interval (period), and the nodes that its rounds wait for.

The aggregator and ``gradientmail doctor`` share them. Both choices follow from one objective. In a
run of T steps with a sync interval of H, nodes that make S times the samples of the quickest one,
and pay the worth of C steps per interval, have a speedup of about::

    (1 + (S − 1) · T / (T + K·H)) · H / (H + C)

So K intervals give half of the possible gain, and a few hundred give nearly all of it. The best
interval is near H = √(2·C·T / K). The largest of these costs counts as C:

- the *overhead*: the time that the rounds take from a training loop;
- the *delay* from a snapshot to its commit, which replaces a part of the steps made meanwhile;
- the *files* that the rounds leave behind, and in a billed store their *requests*.

Nodes report service times, never waits: those grow with the interval, and would feed back. Times
are in seconds.
"""

import math
from collections import defaultdict
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

HALF_GAIN = 24
"""K, as measured on a small transformer."""
SHORTEST_RUN = 1500
LONGEST_RUN = 160_000
"""T is taken to be twice the steps so far, within these bounds, but at most the run's real length.
So a long run begins with short periods too, while its model changes most."""
LATE_STEP = 1 / 4
"""The part of C that the step after a snapshot costs."""
LATE_SHARE = 0.06
"""For each learner, this share of a commit's delay counts in C. The more learners a commit merges,
the further it moves the model, and the less their steps from the old one are worth."""
MOST_LATE = 32
"""The delay counts for at most this many learners: the largest fleet that was measured."""
DELAY_POLLS = 2
"""Finding a round's snapshots, storing its record and finding that takes about this many polls."""
MOST_OVERHEAD = 1 / 12
"""Rounds take at most this share of a loop's time, unless the job would have under K intervals.
The objective alone gives shorter periods, with which a CPU-bound loop reached no loss sooner."""
SUMMED_PERIODS = 4
"""To keep within ``MOST_OVERHEAD``, a fine-tuning with ``Sum`` may have as few as this many periods
for each node. On two nodes, that raised the final loss by less than 1 %."""
FILE_SECONDS = 0.001
"""A round's record, which is never deleted, counts in C with this time. A run of a day then leaves
about 100,000."""
REQUEST_SECONDS = 0.03
"""A round's requests cost a node about as much as this time of a machine at $4 an hour."""
CHEAP_ROUND = 3.0
"""Neither files nor requests make a round longer than this."""
FEWEST_STEPS = 2
"""In the shortest period, a fragment trains for one step and travels for one."""
AMPLE_STEPS = 16
"""In a period of this many steps, the step in which a fragment travels hardly counts."""
TOLERATED_STEPS = 100
"""In choosing whom to wait for, any shorter period counts as this one, since a learner that is left
out trains for nothing. It shrinks in proportion for a run below ``SHORTEST_RUN``."""
EGRESS_SHARE = 0.03
"""In a bucket, a run gives up this share of its gain for less egress: up to 200 steps a period."""
HEADROOM = 1 / 8
"""A period is one round longer than its transfers, so that no queue builds up, but at most by this
share."""
ROUND_POLLS = 3
"""A round lasts at least this many poll intervals, so that learners miss no round."""
ROUNDS = 3
"""A period lasts this many of its longest round, since a commit costs a part of the steps that were
made while it was under way."""
STEADY = 1.1
"""A change by less than this factor is taken for noise."""
BY_SIZE = frozenset({"uplink", "downlink", "arithmetic", "delay"})
"""These limits are divided among the rounds by the fragments' sizes, and the others evenly."""
BY_MAILBOX = frozenset({"uplink", "downlink", "polls", "quota"})
"""No loop waits to make up for these limits."""


@dataclass(frozen=True, slots=True)
class Traffic:
    """A run's bytes per sync interval: one node's pseudo-gradients (``deltas``), and the commits.

    ``read`` is what a node downloads of the commits, and ``stored`` what the aggregator uploads.
    """

    deltas: float
    read: float
    stored: float
    fragments: int
    largest: float
    """The largest fragment's share of the model."""
    keeps_delta: bool = False
    """Whether the aggregator merges its own delta without uploading it."""
    in_flight: int = 1

    @property
    def room(self) -> float:
        """A period lasts this multiple of the time that its transfers or its arithmetic take."""
        return (1 + min(1 / self.fragments, HEADROOM)) * max(ROUNDS * self.largest, 1)

    @property
    def polls(self) -> int:
        """The fewest polls in a period."""
        return max(self.fragments, ROUNDS) * ROUND_POLLS

    @property
    def fewest_bursts(self) -> int:
        """The steps that it takes to publish all fragments, with ``in_flight`` in each."""
        return math.ceil(self.fragments / self.in_flight)


@dataclass(frozen=True, slots=True)
class Capacity:
    """A node's measured speeds: its bandwidth in bytes a second, and its times in seconds."""

    uplink: float = math.inf
    downlink: float = math.inf
    poll: float = 0.0
    step: float = 0.0
    overhead: float = 0.0
    """The time that a round takes from the training loop."""
    arithmetic: float = 0.0
    """The time of the background work on tensors, per round."""
    samples: float = 1.0
    """The samples in one of the node's steps."""
    quota: float = 0.0
    """The time in which the run's budget allows a round's requests. The aggregator measures it."""


class Limit(NamedTuple):
    """A lower bound on the sync interval, set by one ``cause``, such as "uplink", on one node."""

    seconds: float
    cause: str
    node: str = ""


@dataclass(frozen=True, slots=True)
class PeriodChoice:
    """The result of ``choose``: the nodes that rounds wait for, and the sync interval's bounds."""

    counted: frozenset[str]
    floor: Limit
    closing: tuple[Limit, ...]
    learning: tuple[Limit, ...]
    delay: Limit
    least_step: float = 0.0
    """The time that each step must last, or the arithmetic would leave the job too few periods."""

    @property
    def limit(self) -> Limit:
        """The longest of all limits, which sets the period."""
        return max(
            self.floor, *self.closing, *self.learning, self.delay, key=lambda limit: limit.seconds
        )


def limits(
    traffic: Traffic, own: Capacity, node: str = "", *, trains: bool = True, merges: int = 0
) -> list[Limit]:
    """A node's limits. If it is the aggregator, it ``merges`` this many learners' deltas."""
    own_deltas = traffic.deltas if trains else 0.0
    if merges:
        other_learners = merges - 1 if trains else merges
        sent = traffic.stored if traffic.keeps_delta else own_deltas + traffic.stored
        received = other_learners * traffic.deltas
    else:
        sent = own_deltas
        received = traffic.read
    room = traffic.room
    found = {
        "uplink": room * sent / own.uplink,
        "downlink": room * received / own.downlink,
        "arithmetic": room * traffic.fragments * own.arithmetic,
        "polls": traffic.polls * own.poll,
    }
    if own.quota:
        found["quota"] = traffic.fragments * own.quota
    return [Limit(seconds, cause, node) for cause, seconds in found.items()]


def fewest_steps(length: float) -> int:
    """The best period for a run of ``length`` steps, if transfers and copies take no time."""
    best = round(math.sqrt(2 * LATE_STEP * length / HALF_GAIN))
    return min(max(best, FEWEST_STEPS), AMPLE_STEPS)


def choose(
    traffic: Traffic,
    learners: Mapping[str, Capacity],
    closing: Sequence[Limit],
    *,
    shortest: int | None,
    stretch: float = math.inf,
    steps: int = 0,
    samples_left: float = math.inf,
    is_billed: bool = False,
    sums: bool = False,
    out: Container[str] = (),
) -> PeriodChoice:
    """The period with the best speedup after ``steps``. ``closing`` are the aggregator's limits.

    It has at least ``shortest`` steps. With None, the objective chooses that floor too. A run that
    ``sums`` is a fine-tuning with the merge rule ``Sum``.

    Learners are taken by the period that they need, as far as each adds more than that costs. One
    that is ``out`` comes back only for a clear gain. A fixed period has a ``stretch``, and takes
    all that need at most this many times as long as the quickest.
    """
    step_times = [capacity.step for capacity in learners.values() if capacity.step]
    poll_times = [capacity.poll for capacity in learners.values()]
    quickest_step = max(min(step_times or poll_times), 1e-9)
    speeds = {
        learner: capacity.samples / max(capacity.step, quickest_step)
        for learner, capacity in learners.items()
    }
    real_length = steps + max(samples_left / (sum(speeds.values()) * quickest_step), 1)
    is_open = shortest is None
    shortest = shortest or max(fewest_steps(min(2 * steps, real_length)), traffic.fewest_bursts)
    length = min(max(2 * steps, SHORTEST_RUN), LONGEST_RUN, real_length)
    halving_period = length / HALF_GAIN * quickest_step  # it gives half of the possible gain

    floor = Limit(shortest * quickest_step, "")
    is_adaptive = stretch == math.inf
    prices: list[Limit] = []
    if is_adaptive:
        prices = _prices(
            traffic,
            elapsed=steps * quickest_step,
            duration=real_length * quickest_step,
            halving_period=halving_period,
            is_billed=is_billed,
        )
    periods = min(SUMMED_PERIODS * len(learners), HALF_GAIN) if sums else HALF_GAIN
    most_steps = (real_length if math.isfinite(real_length) else length) / periods
    # Alone, there is no gain to lose.
    affordable = most_steps * quickest_step if len(learners) > 1 else math.inf
    own_limits: dict[str, list[Limit]] = {}
    needed: dict[str, float] = {}
    for learner, capacity in learners.items():
        overhead = traffic.fragments * capacity.overhead
        best = _best_period(overhead, halving_period)
        for_overhead = min(max(best, overhead / MOST_OVERHEAD), affordable)
        own_limits[learner] = [
            *limits(traffic, capacity, learner),
            Limit(min(traffic.fragments, shortest) * capacity.step, "steps", learner),
            Limit(for_overhead, "overhead", learner),
        ]
        needed[learner] = max(floor, *prices, *closing, *own_limits[learner]).seconds

    longest_allowed = stretch * min(needed.values())
    counted = [learner for learner in needed if needed[learner] <= longest_allowed]
    counted.sort(key=lambda learner: (needed[learner], learner))
    if is_adaptive:

        def worth_it(least_steps: float) -> list[str]:
            at_least = {each: max(needed[each], least_steps * quickest_step) for each in counted}
            return _worth_waiting_for(at_least, speeds, halving_period, out)

        # The objective overrates short periods, so no learner is left out for them. One that only
        # has slow steps needs less tolerance, since it still joins the rounds that it reaches.
        in_any_case = worth_it(AMPLE_STEPS)
        tolerated = worth_it(max(TOLERATED_STEPS * min(length / SHORTEST_RUN, 1), AMPLE_STEPS))
        counted = [
            each
            for each in tolerated
            if each in in_any_case or max(own_limits[each]).cause != "steps"
        ]
    learning = (*prices, *(limit for learner in counted for limit in own_limits[learner]))
    for_delay = 0.0
    if is_adaptive:
        for_delay = _period_for_delay(
            traffic,
            _delay(traffic, closing, learning),
            learners=len(counted),
            quickest_step=quickest_step,
            halving_period=halving_period,
        )
    least_step = 0.0
    if is_open and is_adaptive and len(counted) > 1 and math.isfinite(real_length):
        least_step = _for_arithmetic(closing, learning) / max(most_steps, shortest)
    if least_step < quickest_step / STEADY**2:  # no step would wait
        least_step = 0.0
    delay = Limit(for_delay, "delay")
    return PeriodChoice(frozenset(counted), floor, tuple(closing), learning, delay, least_step)


def _for_arithmetic(closing: Sequence[Limit], learning: Sequence[Limit]) -> float:
    """The period that the aggregator's arithmetic needs; 0 if the mailbox needs a longer one."""
    arithmetic = max((one.seconds for one in closing if one.cause == "arithmetic"), default=0.0)
    of_mailbox = (one.seconds for one in (*closing, *learning) if one.cause in BY_MAILBOX)
    return arithmetic if arithmetic > max(of_mailbox) else 0.0


def _worth_waiting_for(
    periods: Mapping[str, float],
    speeds: Mapping[str, float],
    halving_period: float,
    out: Container[str],
) -> list[str]:
    """The learners with whom the objective is highest.

    ``periods`` has the period that each learner needs, the shortest first. ``speeds`` are in
    samples a second.
    """
    alone = 0.9 * max(speeds.values())  # not 1, or a second learner would be worth any period
    together = 0.0
    gains: list[float] = []
    for learner, period in periods.items():
        together += speeds[learner] / STEADY if learner in out else speeds[learner]
        gains.append((together - alone) / (halving_period + period))
    return list(periods)[: 1 + gains.index(max(gains))]


def _period_for_delay(
    traffic: Traffic, delay: float, *, learners: int, quickest_step: float, halving_period: float
) -> float:
    """The shortest period that suits commits which arrive ``delay`` after their snapshots."""
    # A learner publishes no round beyond those in flight until a step has loaded a commit.
    # Where steps outlast the delay, the floor allows for that.
    until_loaded = delay + min(quickest_step, delay)
    for_flight = until_loaded * traffic.fragments / traffic.in_flight
    late_cost = LATE_SHARE * min(learners, MOST_LATE) * delay
    return max(for_flight, _best_period(late_cost, halving_period))


def _best_period(cost: float, halving_period: float) -> float:
    """The period at which the objective is highest, if each period has this ``cost``."""
    return math.sqrt(2 * cost * halving_period)


def _prices(
    traffic: Traffic, *, elapsed: float, duration: float, halving_period: float, is_billed: bool
) -> list[Limit]:
    """The limits that the store's costs set. ``duration`` is infinite for a run without a length.

    Files and requests add up over the whole run, so ``LONGEST_RUN`` does not apply to them.
    """
    longest = traffic.fragments * CHEAP_ROUND
    halving_so_far = min(2 * elapsed, duration) / HALF_GAIN
    halving_in_all = duration / HALF_GAIN if math.isfinite(duration) else halving_so_far
    files = _best_period(traffic.fragments * FILE_SECONDS, halving_in_all)
    # A run may be stopped long before its end, so it saves no files in its first periods.
    found = [Limit(min(files, halving_so_far, longest), "files")]
    if is_billed:
        requests = _best_period(traffic.fragments * REQUEST_SECONDS, halving_so_far)
        found.append(Limit(min(requests, longest), "requests"))
        found.append(Limit(EGRESS_SHARE * halving_period, "egress"))
    return found


def _delay(traffic: Traffic, closing: Sequence[Limit], learning: Sequence[Limit]) -> float:
    """The mean time from a snapshot to its commit's arrival, if no round waits for another.

    A round passes the links and arithmetic of the aggregator, and then of the slowest other node.
    """
    aggregators = {limit.node for limit in closing}
    # If the aggregator trains, its arithmetic includes that of a learner.
    aggregator_trains = any(limit.node in aggregators for limit in learning)
    causes = BY_SIZE - {"arithmetic"} if aggregator_trains else BY_SIZE
    followers = defaultdict[str, float](float)
    for limit in learning:
        if limit.cause in causes and limit.node not in aggregators:
            followers[limit.node] += limit.seconds
    if traffic.keeps_delta:  # no round waits for a whole version
        commits_share = traffic.read / traffic.stored
    else:  # the aggregator's own delta goes up beside those of the followers
        commits_share = traffic.stored / (traffic.stored + traffic.deltas)
    shares = {"uplink": commits_share, "downlink": 1.0, "arithmetic": 1.0}
    of_aggregator = sum(shares.get(limit.cause, 0.0) * limit.seconds for limit in closing)
    in_turn = (of_aggregator + max(followers.values(), default=0.0)) / traffic.room
    polls = max(limit.seconds for limit in (*closing, *learning) if limit.cause == "polls")
    return in_turn / traffic.fragments + DELAY_POLLS * polls / traffic.polls


def approach(old: float, wanted: float, fragments: int) -> float:
    """Move a period's seconds towards ``wanted`` for one round: at most twofold in a period."""
    if old / STEADY <= wanted <= old * STEADY:
        return old
    most = 2 ** (1 / fragments)
    return min(max(wanted, old / most), old * most)
