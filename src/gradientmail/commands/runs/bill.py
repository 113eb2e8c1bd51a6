"""Estimates the requests of a run and their cost, with formulas fitted to measured counts.

``tests/syncer/test_requests.py`` compares the estimates with the requests of simulated nodes. The
formulas assume a healthy run: nodes step evenly, and the same node closes every round. Rates are
totals over all nodes.
"""

from collections.abc import Sequence
from dataclasses import astuple, dataclass, field, replace
from functools import cached_property
from statistics import fmean, harmonic_mean
from typing import Any

from gradientmail.algorithm.auto import for_schema, for_size
from gradientmail.algorithm.diloco import DiLoCo, shortest_period
from gradientmail.costs import GB, Costs, Sizes
from gradientmail.exchange.curves import period_steps
from gradientmail.exchange.records import RoundRecord
from gradientmail.mailbox.parts import WHOLE_BYTES, cut
from gradientmail.run import Run, costs_of, planned
from gradientmail.schema import BITS, Schema, TensorSpec
from gradientmail.timing import period

MONTH_SECONDS = 730 * 3600.0
OPTIONS = ("sync_every", "fragments", "delta_dtype", "commit_dtype", "full_every", "keep_every")
"""The fields that ``Plan`` shares with ``DiLoCo``."""


@dataclass(frozen=True)
class Plan:
    """A planned run. The fields that are compared are the keys of ``doctor --json``."""

    nodes: int = 2
    parameters: int = 100_000_000
    sync_every: int = 100
    fragments: int = 8
    step_seconds: float = 1.0
    poll: float = 1.0
    dtype: str = "F32"
    delta_dtype: str | None = None
    commit_dtype: str | None = None
    lease_every: float = 60.0
    full_every: int | None = None
    keep_every: int | None = None
    schema: Schema = field(default=(), compare=False)
    """The real tensors. Without them, all fragments are taken to be equal."""
    options: DiLoCo = field(default_factory=DiLoCo, compare=False)
    """The other options. If they are adaptive, they have the run's own ``sync_every``."""

    @property
    def round_seconds(self) -> float:
        """The time from one round to the next."""
        return self.sync_every / self.fragments * self.step_seconds

    @cached_property
    def costs(self) -> Costs:
        """Raises ``ValueError`` if options contradict each other."""
        own = {name: getattr(self, name) for name in OPTIONS}
        own |= {"sync_every": self.options.sync_every} if self.options.adaptive else {}
        options = replace(
            self.options, in_flight=min(self.options.in_flight, self.fragments), **own
        )
        shape = (-(-self.parameters // self.fragments),)
        equal = (TensorSpec(str(index), self.dtype, shape) for index in range(self.fragments))
        return costs_of(planned(self.schema or tuple(equal), options), options)

    def of_model(self, schema: Schema) -> "Plan":
        """This plan for these tensors."""
        dtype = max(schema, key=lambda spec: spec.count).dtype
        return replace(self, schema=schema, parameters=sum(x.count for x in schema), dtype=dtype)

    def with_options(self, options: DiLoCo) -> "Plan":
        """This plan with the options that a new run would make of ``options``."""
        if self.schema:
            options = for_schema(options, self.schema)
        else:
            count, nbytes = self.parameters, self.parameters * BITS[self.dtype] / 8
            options = for_size(options, nbytes=nbytes, tensors=count)
        own: dict[str, Any] = {name: getattr(options, name) for name in OPTIONS}
        own["sync_every"] = shortest_period(options) or period.FEWEST_STEPS
        own["fragments"] = min(options.fragments, len(self.schema) or self.parameters)
        return replace(self, options=options, **own)


def plan_of(run: Run, records: Sequence[RoundRecord]) -> Plan:
    """The plan of an existing run, with the most learners and the last step time of ``records``.

    What the records do not show keeps its default.
    """
    usual, steps = Plan(), [one.estimates.step for one in records if one.estimates.step]
    real = period_steps(records, len(run.fragments)) if run.schedule.adaptive else None
    schema = tuple(spec for one in run.fragments for spec in one.specs)
    return replace(
        usual.of_model(schema).with_options(run.algorithm),
        nodes=max((len(one.participants) for one in records), default=0) or usual.nodes,
        sync_every=max(shortest_period(run.algorithm) or period.FEWEST_STEPS, real or 0),
        step_seconds=steps[-1] if steps else usual.step_seconds,
    )


def over_a_month(plan: Plan) -> Plan:
    """``plan`` with the mean period of its first month in a bucket, where egress lengthens it.

    Copies may lengthen it further. They depend on the device, so the bill does not count on them.
    """
    if not plan.options.adaptive:
        return plan
    traffic, node = plan.costs.traffic, {"": period.Capacity(step=plan.step_seconds)}
    hours = (round(x / plan.step_seconds) for x in range(1800, int(MONTH_SECONDS), 3600))
    shortest, first = shortest_period(plan.options), plan.sync_every * plan.step_seconds
    choices = (
        period.choose(traffic, node, (), shortest=shortest, steps=steps, is_billed=True)
        for steps in hours
    )
    seconds = harmonic_mean([max(one.limit.seconds, first) for one in choices])
    return replace(plan, sync_every=round(seconds / plan.step_seconds))


@dataclass(frozen=True, slots=True)
class Prices:
    """Prices in dollars.

    ``writes`` is per million PUTs, LISTs or uploaded parts, and ``reads`` is per million GETs.
    ``storage`` is per GB and month. ``egress`` is per GB that leaves the store, and ``uploads`` per
    GB that leaves the nodes. The defaults are those of AWS S3 Standard in us-east-1, for nodes in
    the same region.
    """

    writes: float = 5.0
    reads: float = 0.4
    storage: float = 0.023
    egress: float = 0.0
    uploads: float = 0.0

    def __post_init__(self) -> None:
        """Refuse negative and infinite prices."""
        for name in ("writes", "reads", "storage", "egress", "uploads"):
            if not 0 <= getattr(self, name) < float("inf"):
                raise ValueError(f"a price must be 0 or more, not {getattr(self, name)!r} ({name})")


@dataclass(frozen=True, slots=True)
class Requests:
    """The requests and bytes of one round, summed over all nodes."""

    puts: float
    lists: float
    gets: float
    received_bytes: float = 0.0
    stored_bytes: float = 0.0


def requests_of(plan: Plan) -> Requests:
    """The requests and bytes of the mean round."""
    rounds = (astuple(_requests(plan, part)) for part in plan.costs.parts)
    return Requests(*map(fmean, zip(*rounds, strict=True)))


def _requests(plan: Plan, part: Sizes) -> Requests:
    others, seconds, costs = plan.nodes - 1, plan.round_seconds, plan.costs
    delta, theta, update = part.delta, part.theta, part.update
    beats = plan.nodes * seconds / plan.lease_every
    payload_puts = (plan.nodes - costs.is_thin) * _puts(delta)
    payload_puts += sum(_puts(nbytes) * share for nbytes, share in costs.payloads(part))
    # Records: one snapshot per node, the commit, and the claim on the next round.
    puts = payload_puts + plan.nodes + 2 + beats
    # Listings: one before each round closes, three for the thorough sweep every 4·P rounds,
    # and the listings of leases.
    leases = beats + (plan.nodes / 2 if 2 * seconds < plan.lease_every else 0)
    lists = 1 + 3 / (4 * plan.fragments) + leases
    looks = polls_of_round(plan)
    gets = (
        # Each follower polls for the next record, for snapshots, and twice for claims. It then
        # fetches the commit.
        others * (looks + SEEKS + 2 + _gets(part.read))
        # The closer polls for its own record and for a third of the snapshots. It then reads all
        # snapshots and their deltas.
        + (CLOSER_RECORDS + looks * -(-others // 3) + 2 * others + others * _gets(delta))
    )
    # A version of a thin run takes a whole one, and half of the updates until the next.
    version = theta + update * (plan.full_every or 0) / 2
    newest = version + update if plan.full_every else 2 * (theta + update)
    outer = part.outer * (0 if plan.full_every else 2)
    older = 0 if plan.keep_every == 0 else OLDER_VERSIONS * version
    kept = (theta + older + newest + outer) * plan.fragments
    return Requests(
        puts=puts,
        lists=lists,
        # A node that renews its lease also reads its previous beat.
        gets=(gets if others else CLOSER_RECORDS) + beats,
        received_bytes=costs.moved(part, plan.nodes)[1],
        stored_bytes=kept + 2 * plan.nodes * delta,
    )


OLDER_VERSIONS = 3
"""A run keeps so many by default. With ``keep_every`` they grow without end."""
SEEKS = 4.0
"""A follower polls this many times per round for others' snapshots, once a commit is due."""
CLOSER_RECORDS = 3.0
"""A closer polls this many times per round for the record that it will create itself."""
SOONER_POLLS, LONGEST_PAUSE_SECONDS = 2, 30.0
"""Polls are sparse, up to 30 s apart, until two intervals before a commit is due."""
HURRIED = 4.0
"""Between its snapshot and the commit, a node polls this many times, ``poll / 4`` apart."""


def polls_of_round(plan: Plan) -> float:
    """A follower's polls per round for the next record."""
    seconds, poll = plan.round_seconds, plan.poll
    pause = max(poll, min(seconds / 8, LONGEST_PAUSE_SECONDS))
    sparse = max(seconds - SOONER_POLLS * poll, 0.0) / pause
    return sparse + min(SOONER_POLLS, seconds / poll) + HURRIED


def uploaded_bytes(plan: Plan) -> float:
    """What a round uploads, which in the long run is what it deletes."""
    return fmean(plan.costs.moved(part, plan.nodes)[0] for part in plan.costs.parts)


def link_megabits(plan: Plan) -> tuple[float, float]:
    """The Mbit/s that a follower and the closer need to keep up with the rounds.

    Each figure is for the busier direction, upload or download.
    """
    one, rate = plan.costs.traffic, 8e-6 / (plan.sync_every * plan.step_seconds)
    closer = max(one.stored + one.deltas * (not one.keeps_delta), (plan.nodes - 1) * one.deltas)
    return rate * max(one.deltas, one.read), rate * closer


def monthly_dollars(plan: Plan, prices: Prices) -> dict[str, float]:
    """Dollars for 730 hours of training, by billing item."""
    round_ = requests_of(plan)
    rounds = MONTH_SECONDS / plan.round_seconds
    return {
        "PUT": round_.puts * rounds * prices.writes / 1e6,
        "LIST": round_.lists * rounds * prices.writes / 1e6,
        "GET": round_.gets * rounds * prices.reads / 1e6,
        "storage": round_.stored_bytes / GB * prices.storage,
        "egress": round_.received_bytes * rounds / GB * prices.egress,
        "uploads": uploaded_bytes(plan) * rounds / GB * prices.uploads,
    }


def _puts(nbytes: float) -> float:
    """Requests to upload a payload. A multipart upload takes one per part, plus two."""
    return 1 if nbytes <= WHOLE_BYTES else 2 + _parts(nbytes)


def _gets(nbytes: float) -> float:
    return 1 if nbytes <= WHOLE_BYTES else _parts(nbytes)


def _parts(nbytes: float) -> int:
    return len(cut(int(nbytes), 8))
