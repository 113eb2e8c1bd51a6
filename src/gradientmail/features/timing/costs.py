"""Predicts a run's traffic, sync interval (period) and bill from its tensors and options alone."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from gradientmail.algorithm.diloco import DiLoCo, shortest_period
from gradientmail.algorithm.merge_rules import Spectral
from gradientmail.core.algorithm.precision import QUANTIZED
from gradientmail.core.run import Fragment
from gradientmail.features.timing import period
from gradientmail.features.timing.period import Capacity, Limit, Traffic
from gradientmail.features.timing.policy import STRETCH
from gradientmail.utils.schema import Schema

GB = 1e9
EGRESS = {"AWS": 0.09, "Google": 0.12, "Azure": 0.087}
"""Each cloud's list price in dollars for a GB that leaves its network."""
THREADS = 4
"""Predictions are for a node with eight cores, which has this many threads for tensors."""
THREAD_SPEEDUP = 3.6
"""A node's ``THREADS`` together are this many times as quick as one."""
PLAIN_NANOSECONDS = {"delta": 1.4, "update": 0.0, "merged delta": 2.2, "outer step": 2.1}
"""One thread's time per element of a plain format, as in ``benchmarks/planning/scaling.py``."""
QUANTIZED_NANOSECONDS = {
    "F4": {"delta": 1.6, "update": 0.9, "merged delta": 1.05, "outer step": 4.6},
    "F8_E4M3": {"delta": 6.4, "update": 2.7, "merged delta": 4.7, "outer step": 11.2},
}
"""One thread's time for an element of each quantized format. Only F4 has fused kernels."""
SPECTRAL_NANOSECONDS = 8.2
"""One thread's time for an element when it flattens a spectrum."""
COPY_NANOSECONDS = 2.0
"""The time for an element in the copies that ``step`` makes of a model on the host."""


@dataclass(frozen=True, slots=True)
class Sizes:
    """One fragment's tensors, and the size in bytes of each of its payloads.

    These are its parameters (``theta``), a pseudo-gradient (``delta``), a commit's update (0 if it
    has none) and the outer state.
    """

    specs: Schema
    theta: int
    delta: int
    update: int
    outer: int

    @property
    def read(self) -> int:
        """What a node downloads of a commit."""
        return self.update or self.theta


@dataclass(frozen=True, slots=True)
class Costs:
    """Predicts the bytes that a run transfers and stores, and the sync interval that it reaches."""

    parts: tuple[Sizes, ...]
    options: DiLoCo

    @property
    def is_thin(self) -> bool:
        """Whether the aggregator keeps the outer state, and its own delta, out of the store."""
        return bool(self.options.full_every)

    def payloads(self, part: Sizes) -> list[tuple[int, float]]:
        """The bytes of each payload that commits store, and the share of commits that store it."""
        if self.options.full_every:
            return [(part.update, 1), (part.theta, 1 / self.options.full_every)]
        return [(nbytes, 1) for nbytes in (part.update, part.theta, part.outer) if nbytes]

    def stored(self, part: Sizes) -> float:
        """The bytes that the aggregator uploads for a commit, on average."""
        return sum(nbytes * share for nbytes, share in self.payloads(part))

    def moved(self, part: Sizes, nodes: int) -> tuple[float, int]:
        """The bytes that all nodes upload and download in a round, if one is the aggregator."""
        followers = max(nodes - 1, 0)
        uploaders = followers if self.is_thin else nodes
        uploaded = uploaders * part.delta + self.stored(part)
        downloaded = followers * (part.delta + part.read)
        return uploaded, downloaded

    @property
    def traffic(self) -> Traffic:
        """The bytes of one period."""
        delta_sizes = [part.delta for part in self.parts]
        deltas = sum(delta_sizes)
        read = sum(part.read for part in self.parts)
        stored = sum(self.stored(part) for part in self.parts)
        fragments = len(self.parts)
        largest_share = max(delta_sizes) / deltas
        in_flight = self.options.in_flight
        return Traffic(deltas, read, stored, fragments, largest_share, self.is_thin, in_flight)

    def limit(
        self, node: Capacity, nodes: int, *, has_merger: bool = False, over_ssh: bool = False
    ) -> Limit:
        """The period with which this many nodes begin, given the links, polls and steps of one.

        With ``over_ssh``, the mailbox is on the aggregator's disk, and the others share its link.
        """
        options = self.options
        traffic = self.traffic
        of_deltas = _nanoseconds(options.delta_dtype)
        of_commits = _nanoseconds(options.commit_dtype)
        learning = of_deltas["delta"] + of_commits["update"]
        merging = nodes * of_deltas["merged delta"] + of_commits["outer step"]
        if isinstance(options.merge, Spectral):
            merging += SPECTRAL_NANOSECONDS
        copying = COPY_NANOSECONDS if options.adaptive else 0.0  # it lengthens no fixed period

        elements = sum(spec.count for part in self.parts for spec in part.specs)
        scale = 1e-9 * elements / len(self.parts)  # from nanoseconds an element to seconds a round
        learner = replace(
            node, arithmetic=learning * scale / THREAD_SPEEDUP, overhead=copying * scale
        )
        aggregator = Capacity() if has_merger else learner
        if over_ssh:
            aggregator = replace(aggregator, uplink=math.inf, downlink=math.inf)
            followers = max(nodes - 1, 1)
            uplink = min(node.uplink, node.downlink / followers)
            downlink = min(node.downlink, node.uplink / followers)
            learner = replace(learner, uplink=uplink, downlink=downlink)
        aggregator = replace(
            aggregator, arithmetic=aggregator.arithmetic + merging * scale / THREAD_SPEEDUP
        )
        closing = period.limits(traffic, aggregator, "closer", trains=not has_merger, merges=nodes)
        shortest = shortest_period(options)
        learners = {str(number): learner for number in range(min(nodes, period.MOST_LATE))}
        stretch = math.inf if options.adaptive else STRETCH
        return period.choose(traffic, learners, closing, shortest=shortest, stretch=stretch).limit


def _nanoseconds(dtype: str | None) -> dict[str, float]:
    return QUANTIZED_NANOSECONDS[dtype] if dtype in QUANTIZED else PLAIN_NANOSECONDS


SOFT_DELETE_SECONDS = 7 * 86_400
"""Google and Azure usually keep a deleted object for this long, and bill for it."""


def soft_delete_dollars(bytes_per_second: float, price: float = 0.023) -> str:
    """The monthly bill for deleting at this rate, at ``price`` per GB and month."""
    return f"${bytes_per_second * SOFT_DELETE_SECONDS / 1e9 * price:,.2f}"


def costs_of(fragments: Sequence[Fragment], algorithm: DiLoCo) -> Costs:
    """The costs of a run with these fragments."""
    parts = (
        Sizes(
            specs=fragment.specs,
            theta=fragment.theta.nbytes,
            delta=fragment.delta.nbytes,
            update=fragment.update.nbytes if fragment.update else 0,
            outer=fragment.outer.nbytes,
        )
        for fragment in fragments
    )
    return Costs(tuple(parts), algorithm)
