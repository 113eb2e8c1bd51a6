"""The result of verifying a mailbox, and the list of the invariants that are checked."""

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType

INVARIANTS: Mapping[str, str] = MappingProxyType(
    {
        "manifest": "there is exactly one manifest, it is readable, and its initial payloads exist",
        "records": "each round has exactly one record, under its own key, with no gaps",
        "versions": "round r updates fragment r mod P to version r div P + 1",
        "participants": "a commit lists each contributor once, with its weight and norm",
        "payloads": "payloads that a record names exist until they may be garbage-collected, and "
        "match their hashes",
        "snapshots": "a snapshot has its payload as long as its round is open",
        "bases": "a delta starts from the version that its commit replaces",
        "commits": "a commit equals the outer step applied to the previous version and the listed "
        "deltas",
        "theta": "the published parameters equal the master copy or the update's result, rounded "
        "once",
        "end": "a run that has ended at its length holds the whole job in every fragment, and "
        "the buffers that the job has changed",
        "leftovers": "objects that commits made obsolete are garbage-collected within 4·P rounds",
        "leases": "a node has no more heartbeats stored than a renewal needs",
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
    earlier: int = 0
    """The number of commits that were not recomputed, since an earlier update rule made them."""

    @property
    def holds(self) -> bool:
        """Whether every invariant holds."""
        return not self.violations
