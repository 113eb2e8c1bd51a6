"""The report of a verification."""

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType

from gradientmail.runtime.pickles import set_fields

INVARIANTS: Mapping[str, str] = MappingProxyType(
    {
        "manifest": "there is one manifest, it can be read, and its initial payloads are there",
        "records": "one record a round, without a gap, each under its own key",
        "versions": "round r is of fragment r mod P and makes version r div P + 1",
        "participants": "a commit lists who contributed, each once, with its weight and length",
        "payloads": "payloads that a record names exist until they may be swept, and hash to it",
        "snapshots": "a snapshot has its payload as long as its round is open",
        "bases": "a delta starts from the version that its commit replaces",
        "commits": "a commit is the outer step on the version before and the deltas listed",
        "theta": "the published parameters are what master or update make of them, rounded once",
        "end": "no round is committed once a node has left with the finished run's result",
        "leftovers": "what commits made unnecessary is swept within 4·P rounds",
        "leases": "a node has no more beats than a renewal needs",
    }
)
"""The invariants that can be read from a mailbox, by name."""


@dataclass(frozen=True, slots=True)
class Violation:
    """One invariant that does not hold."""

    invariant: str
    """A key of ``INVARIANTS``."""
    key: str
    """The key or prefix of the offending objects."""
    detail: str

    def __str__(self) -> str:
        """One line, without repeating the key if the detail begins with it."""
        if self.detail.startswith((f"{self.key}:", f"{self.key} ")):
            return f"{self.invariant}: {self.detail}"
        return f"{self.invariant}: {self.key}: {self.detail}"


@dataclass(frozen=True, slots=True)
class Report:
    """The objects that were checked, and every violation."""

    rounds: int
    """The number of round records that were read."""
    objects: int
    """The number of objects in the mailbox's listing."""
    payloads: int
    """The number of payloads that were fetched, hashed and checked against their layouts."""
    recomputed: int
    """The number of commits that were computed again from their deltas."""
    consistent: int
    """The number of commits checked without their deltas, by comparing new and old state."""
    strays: tuple[str, ...]
    """The keys that every node ignores: foreign objects and unreadable snapshots."""
    violations: tuple[Violation, ...]
    since: int = 0
    """The first round whose record was read."""

    __setstate__ = set_fields

    @property
    def holds(self) -> bool:
        """Whether every invariant holds."""
        return not self.violations
