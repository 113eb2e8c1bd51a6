"""What a run costs, from its tensors and its options alone. Nodes and commands all ask here."""

from dataclasses import dataclass

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.algorithm.period import Traffic
from gradientmail.schema import Schema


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

    @property
    def traffic(self) -> Traffic:
        """The bytes of one period."""
        deltas, read = [x.delta for x in self.parts], sum(x.read for x in self.parts)
        stored, largest = sum(map(self.stored, self.parts)), max(deltas) / sum(deltas)
        return Traffic(sum(deltas), read, stored, len(deltas), largest, self.is_thin)
