"""Estimates the requests of a run and their cost, with formulas fitted to measured counts.

``tests/node/test_requests.py`` compares the estimates with the requests of simulated nodes.
The formulas assume a healthy run: nodes step evenly, and the same node is always the aggregator.
Rates are totals over all nodes.
"""

import math
from collections.abc import Sequence
from dataclasses import astuple, dataclass, field, replace
from functools import cached_property
from statistics import fmean, harmonic_mean
from typing import Any

from gradientmail.algorithm.auto import for_size, resolve
from gradientmail.algorithm.diloco import DiLoCo, shortest_period
from gradientmail.algorithm.older_versions import OLDER_MODELS
from gradientmail.algorithm.run import cut_into_fragments
from gradientmail.core.syncer.polling.polls import (
    LEASE_POLLS,
    LEASE_ROUNDS,
    CommitTimes,
    quiet_pause,
)
from gradientmail.core.syncer.settings import REMOTE_POLL
from gradientmail.features.diagnostics.curves import period_steps
from gradientmail.features.timing import period
from gradientmail.features.timing.costs import GB, Costs, Sizes, costs_of
from gradientmail.mailbox.parts import WHOLE_BYTES, cut
from gradientmail.node.records import ExtendedRound
from gradientmail.node.run import ExtendedRun
from gradientmail.utils.schema import BITS, Schema, TensorSpec
from gradientmail.utils.slices import whole_schema

MONTH_HOURS = 730
MONTH_SECONDS = MONTH_HOURS * 3600.0
OPTIONS = ("sync_every", "fragments", "delta_dtype", "commit_dtype", "full_every", "keep_every")
"""The fields that ``PlannedRun`` shares with ``DiLoCo``."""

FOLLOWER_MISSES = 3.0
"""In a round, a follower asks this many times for a record or a snapshot that is not there yet."""
AGGREGATOR_MISSES = 1.5
"""The aggregator polls this many times in vain, each time for a third of the snapshots."""


@dataclass(frozen=True)
class PlannedRun:
    """The size, speed and options of a planned run, from which its requests and cost follow.

    The fields that take part in ``==`` are the keys of ``doctor --json``.
    """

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
    quick_poll: float | None = field(default=REMOTE_POLL, compare=False)
    """The time between polls in quick rounds, unless the sessions have a ``poll_interval``."""
    over_ssh: bool = field(default=False, compare=False)
    """Whether the mailbox is a folder of the aggregator's machine, which others reach by ssh."""

    @property
    def shortest_poll(self) -> float:
        """The shortest time between a node's polls."""
        return self.quick_poll or self.poll

    @property
    def round_seconds(self) -> float:
        """The time from one round to the next."""
        return self.sync_every / self.fragments * self.step_seconds

    @cached_property
    def costs(self) -> Costs:
        """The sizes and traffic of the run; ``ValueError`` if options contradict each other."""
        own = {name: getattr(self, name) for name in OPTIONS}
        if self.options.adaptive:
            own["sync_every"] = self.options.sync_every
        options = replace(
            self.options, in_flight=min(self.options.in_flight, self.fragments), **own
        )
        shape = (math.ceil(self.parameters / self.fragments),)
        equal = (TensorSpec(str(index), self.dtype, shape) for index in range(self.fragments))
        return costs_of(cut_into_fragments(self.schema or tuple(equal), options), options)

    def of_model(self, schema: Schema) -> "PlannedRun":
        """This workload for these tensors."""
        dtype = max(schema, key=lambda spec: spec.count).dtype
        parameters = sum(spec.count for spec in schema)
        return replace(self, schema=schema, parameters=parameters, dtype=dtype)

    def with_options(self, options: DiLoCo) -> "PlannedRun":
        """This workload with the options that a new run would make of ``options``."""
        if self.schema:
            options = resolve(options, self.schema)
        else:
            nbytes = self.parameters * BITS[self.dtype] / 8
            options = for_size(options, nbytes=nbytes, tensors=self.parameters)
        own: dict[str, Any] = {name: getattr(options, name) for name in OPTIONS}
        own["sync_every"] = shortest_period(options) or period.FEWEST_STEPS
        if not options.cut_tensors:
            own["fragments"] = min(options.fragments, len(self.schema) or self.parameters)
        return replace(self, options=options, **own)


def workload_of(run: ExtendedRun, records: Sequence[ExtendedRound]) -> PlannedRun:
    """The workload of an existing run, with the most nodes and the last step time of ``records``.

    What the records do not show keeps its default.
    """
    usual = PlannedRun()
    step_times = [record.estimates.step for record in records if record.estimates.step]
    real = period_steps(records, len(run.fragments)) if run.schedule.adaptive else None
    schema = whole_schema(spec for fragment in run.fragments for spec in fragment.specs)
    options = replace(run.algorithm, cut_tensors=bool(run.algorithm.cut_tensors))
    return replace(
        usual.of_model(schema).with_options(options),
        nodes=max((len(record.participants) for record in records), default=0) or usual.nodes,
        sync_every=max(shortest_period(run.algorithm) or period.FEWEST_STEPS, real or 0),
        step_seconds=step_times[-1] if step_times else usual.step_seconds,
    )


def over_a_month(workload: PlannedRun) -> PlannedRun:
    """``workload`` with the mean sync interval of its first month in a bucket, which prices extend.

    The overhead may lengthen it further. That depends on the device, so the bill leaves it out.
    """
    if not workload.options.adaptive:
        return workload
    traffic = workload.costs.traffic
    nodes = {"": period.Capacity(step=workload.step_seconds)}
    shortest = shortest_period(workload.options)
    first_period = workload.sync_every * workload.step_seconds
    periods = []
    for hour in range(MONTH_HOURS):
        steps = round((hour + 0.5) * 3600 / workload.step_seconds)
        choice = period.choose(traffic, nodes, (), shortest=shortest, steps=steps, is_billed=True)
        periods.append(max(choice.limit.seconds, first_period))
    seconds = harmonic_mean(periods)
    return replace(workload, sync_every=round(seconds / workload.step_seconds))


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


def requests_of(workload: PlannedRun) -> Requests:
    """The requests and bytes of the mean round."""
    rounds = (astuple(_requests(workload, part)) for part in workload.costs.parts)
    return Requests(*map(fmean, zip(*rounds, strict=True)))


def _requests(workload: PlannedRun, part: Sizes) -> Requests:
    """The requests and bytes of a round whose fragment has the sizes ``part``."""
    beats = workload.nodes * workload.round_seconds / workload.lease_every
    _, received_bytes = workload.costs.moved(part, workload.nodes)
    if workload.over_ssh:  # the aggregator reads the pseudo-gradients from its own disk
        received_bytes = (workload.nodes - 1) * part.read
    return Requests(
        puts=_round_puts(workload, part) + beats,
        lists=_round_lists(workload) + beats,
        gets=_round_gets(workload, part) + beats,  # each renewal reads the previous heartbeat
        received_bytes=received_bytes,
        stored_bytes=_stored_bytes(workload, part),
    )


def _round_puts(workload: PlannedRun, part: Sizes) -> float:
    deltas = (
        workload.nodes - 1 if workload.costs.is_thin else workload.nodes
    )  # less the aggregator's own
    commit = sum(_puts(nbytes) * share for nbytes, share in workload.costs.payloads(part))
    records = workload.nodes + 2  # the snapshots, the commit, and the claim on the next round
    return deltas * _puts(part.delta) + commit + records


def _round_lists(workload: PlannedRun) -> float:
    cleanups = 3 / (
        4 * workload.fragments
    )  # a thorough cleanup lists three times in four sync intervals
    pause = max(LEASE_ROUNDS * workload.round_seconds, LEASE_POLLS * workload.poll)
    leases = workload.nodes * workload.round_seconds / pause if pause < workload.lease_every else 0
    return cleanups + leases


def _round_gets(workload: PlannedRun, part: Sizes) -> float:
    followers = workload.nodes - 1
    per_follower = FOLLOWER_MISSES + 1 + _gets(part.read)
    quiet = quiet_pause(
        CommitTimes(workload.poll, 0.0, (workload.round_seconds,) * 2), workload.poll
    )
    looks = math.ceil(workload.round_seconds / quiet) - 1
    aggregator_misses = (AGGREGATOR_MISSES + looks) * math.ceil(followers / 3)
    # It reads each snapshot and pseudo-gradient, and an old record to check the run's identity.
    aggregator_reads = followers * (1 + _gets(part.delta)) + 1
    return followers * per_follower + aggregator_misses + aggregator_reads


def _stored_bytes(workload: PlannedRun, part: Sizes) -> float:
    if workload.full_every:
        # With incremental commits, a version takes a full one and half the updates until the next.
        version = part.theta + part.update * workload.full_every / 2
        newest = version + 2 * part.update
    else:
        version = part.theta
        newest = 2 * (part.theta + part.update + part.outer)
    initial = part.theta
    # The best model counts too. Those of ``keep_every`` keep their updates, and grow without end.
    each = version if workload.keep_every else part.theta
    older = 0 if workload.keep_every == 0 else (OLDER_MODELS + 1) * each
    return (initial + older + newest) * workload.fragments + 2 * workload.nodes * part.delta


def uploaded_bytes(workload: PlannedRun) -> float:
    """What a round uploads, which in the long run is what it deletes."""
    return fmean(workload.costs.moved(part, workload.nodes)[0] for part in workload.costs.parts)


def link_megabits(workload: PlannedRun) -> tuple[float, float]:
    """The Mbit/s that a follower and the aggregator need to keep up with the rounds.

    Each figure is for the busier direction, upload or download.
    """
    traffic = workload.costs.traffic
    follower = max(traffic.deltas, traffic.read)
    aggregator_up = traffic.stored if traffic.keeps_delta else traffic.stored + traffic.deltas
    if workload.over_ssh:
        aggregator_up = (workload.nodes - 1) * traffic.read
    aggregator_down = (workload.nodes - 1) * traffic.deltas
    to_megabits = 8e-6 / (
        workload.sync_every * workload.step_seconds
    )  # from bytes per sync interval
    return to_megabits * follower, to_megabits * max(aggregator_up, aggregator_down)


def monthly_dollars(workload: PlannedRun, prices: Prices) -> dict[str, float]:
    """Dollars for 730 hours of training, by billing item."""
    per_round = requests_of(workload)
    rounds = MONTH_SECONDS / workload.round_seconds
    return {
        "PUT": per_round.puts * rounds * prices.writes / 1e6,
        "LIST": per_round.lists * rounds * prices.writes / 1e6,
        "GET": per_round.gets * rounds * prices.reads / 1e6,
        "storage": per_round.stored_bytes / GB * prices.storage,
        "egress": per_round.received_bytes * rounds / GB * prices.egress,
        "uploads": uploaded_bytes(workload) * rounds / GB * prices.uploads,
    }


def _puts(nbytes: float) -> float:
    """Requests to upload a payload. A multipart upload takes one per part, plus two."""
    return 1 if nbytes <= WHOLE_BYTES else 2 + _parts(nbytes)


def _gets(nbytes: float) -> float:
    return 1 if nbytes <= WHOLE_BYTES else _parts(nbytes)


def _parts(nbytes: float) -> int:
    return len(cut(int(nbytes), 8))
