"""How a run stores its commits: each one whole, or thin. Storing, reading and sweeping ask here.

A commit has the payloads ``theta``, ``outer`` and perhaps ``update``. A version is read from the
``theta`` of its ``base``, plus the updates since. ``whole`` is the number in the version's record.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class WholeStorage:
    """Each commit stores all its payloads."""

    every = 1
    stored = ("theta", "outer", "update")
    """The payloads that are stored before the record."""
    kept = ("theta",)
    """The payloads that an older version keeps."""

    def base(self, version: int, _whole: int) -> int:
        """The newest version up to ``version`` whose ``theta`` is stored."""
        return version

    def oldest_to_update(self, version: int, _whole: int) -> int:
        """A node that holds this version or a later one reads updates instead of the base."""
        return version - 1

    def last_due(self, _version: int, _fragment: int) -> int:
        """The last version whose ``theta`` is due to be stored after its commit; 0 for none."""
        return 0


@dataclass(frozen=True, slots=True)
class ThinStorage:
    """A commit stores its update. One version in ``every`` is stored whole afterwards."""

    every: int
    fragments: int
    stored = ("update",)
    kept = ("theta", "update")

    def base(self, _version: int, whole: int) -> int:
        """The newest version whose ``theta`` is stored, which a thin commit's record names."""
        return whole

    def oldest_to_update(self, _version: int, whole: int) -> int:
        """The oldest version from which a node catches up by updates. Earlier ones may be swept."""
        return whole - 2

    def last_due(self, version: int, fragment: int) -> int:
        """The last version up to ``version`` whose ``theta`` is due to be stored."""
        offset = fragment * self.every // self.fragments  # the fragments take turns
        return version - (version + offset) % self.every
