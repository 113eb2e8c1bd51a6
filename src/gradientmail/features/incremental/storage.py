"""Which payloads a run stores for each commit, with full (whole) or incremental (thin) commits.

Uploads, downloads and garbage collection all follow these rules. A commit has the payloads
``theta`` (the parameters), ``outer`` (the outer state) and perhaps ``update``. A version is read
from the ``theta`` of its ``base``, plus the updates since. The argument ``whole`` is the last
version that is stored in full, which each record names.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class WholeStorage:
    """The storage rules of full commits: each stores the parameters and the outer state."""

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
    """The storage rules of incremental commits: each stores only its update to the parameters.

    One version in ``every`` is also stored in full, after its commit.
    """

    every: int
    fragments: int
    stored = ("update",)
    kept = ("theta", "update")

    def base(self, _version: int, whole: int) -> int:
        """The newest version whose ``theta`` is stored, which the commit's record names."""
        return whole

    def oldest_to_update(self, _version: int, whole: int) -> int:
        """The oldest version from which a node catches up by updates. Earlier ones may be gone."""
        return whole - 2

    def last_due(self, version: int, fragment: int) -> int:
        """The last version up to ``version`` whose ``theta`` is due to be stored."""
        offset = fragment * self.every // self.fragments  # the fragments take turns
        return version - (version + offset) % self.every
