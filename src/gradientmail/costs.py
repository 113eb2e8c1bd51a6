"""What a run costs, from its tensors and its options alone. Nodes and commands all ask here."""

from dataclasses import dataclass, replace

from gradientmail.algorithm.diloco import DiLoCo, Spectral, shortest_period
from gradientmail.algorithm.precision import QUANTIZED
from gradientmail.schema import Schema
from gradientmail.timing import period
from gradientmail.timing.period import Capacity, Limit, Traffic

GB = 1e9
EGRESS = {"AWS": 0.09, "Google": 0.12, "Azure": 0.087}
"""Each cloud's list price in dollars for a GB that leaves its network."""
THREADS, SPREAD = 4, 3.6
"""Predictions are for a node with eight cores: it has so many threads for tensors, which are this
many times as quick as one."""
NANOSECONDS = {
    "delta": (1.4, 6.4),
    "update": (0.0, 2.7),
    "merged delta": (2.2, 4.7),
    "outer step": (4.1, 13.2),
}
"""One thread's time for an element, as in ``benchmarks/fleet/scaling.py``: plain, and quantized."""
SPECTRAL, COPIES = 9.6, 2.0
"""The same for flattening a spectrum, and for the copies in ``step`` of a model on the host."""


@dataclass(frozen=True, slots=True)
class Sizes:
    """One fragment's tensors, and the bytes of its payloads. ``update`` is 0 if it has none."""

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
    """The costs of a run with these fragments and options."""

    parts: tuple[Sizes, ...]
    options: DiLoCo

    @property
    def is_thin(self) -> bool:
        """Whether the closer keeps the outer state, and its own delta, out of the store."""
        return bool(self.options.full_every)

    def payloads(self, part: Sizes) -> list[tuple[int, float]]:
        """The bytes of each payload that commits store, and the share of commits that store it."""
        if every := self.options.full_every:
            return [(part.update, 1), (part.theta, 1 / every)]
        return [(nbytes, 1) for nbytes in (part.update, part.theta, part.outer) if nbytes]

    def stored(self, part: Sizes) -> float:
        """The bytes that the closer uploads for a commit, on average."""
        return sum(nbytes * share for nbytes, share in self.payloads(part))

    def moved(self, part: Sizes, nodes: int) -> tuple[float, int]:
        """The bytes that all nodes upload and download in a round, if one of them is the closer."""
        up = max(nodes - self.is_thin, 0) * part.delta + self.stored(part)
        return up, max(nodes - 1, 0) * (part.delta + part.read)

    @property
    def traffic(self) -> Traffic:
        """The bytes of one period."""
        deltas, read = [x.delta for x in self.parts], sum(x.read for x in self.parts)
        stored, largest = sum(map(self.stored, self.parts)), max(deltas) / sum(deltas)
        in_flight = self.options.in_flight
        return Traffic(sum(deltas), read, stored, len(deltas), largest, self.is_thin, in_flight)

    def limit(self, node: Capacity, nodes: int, *, has_merger: bool = False) -> Limit:
        """The period with which so many nodes begin, given the links, polls and steps of one."""
        options, traffic = self.options, self.traffic
        scale = 1e-9 * sum(spec.count for x in self.parts for spec in x.specs) / len(self.parts)
        deltas, commits = options.delta_dtype in QUANTIZED, options.commit_dtype in QUANTIZED
        learns = NANOSECONDS["delta"][deltas] + NANOSECONDS["update"][commits]
        merges = nodes * NANOSECONDS["merged delta"][deltas] + NANOSECONDS["outer step"][commits]
        merges += SPECTRAL * isinstance(options.merge, Spectral)
        copies = options.adaptive * COPIES * scale  # they do not lengthen a fixed period
        learner = replace(node, arithmetic=learns * scale / SPREAD, copies=copies)
        closer = Capacity() if has_merger else learner
        closer = replace(closer, arithmetic=closer.arithmetic + merges * scale / SPREAD)
        closing = period.limits(traffic, closer, trains=not has_merger, merges=nodes)
        shortest = shortest_period(options)
        return period.choose(traffic, {"": learner}, closing, shortest=shortest).limit
