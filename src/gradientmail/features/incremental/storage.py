"""Which payloads a run with incremental (thin) commits stores.

Uploads, downloads and garbage collection all follow these rules. A version is read from the last
``theta`` that is stored, which each record names as ``whole``, plus the updates since.
"""

from dataclasses import dataclass

from gradientmail.core.exchange.records import RoundRecord, SnapshotRecord
from gradientmail.core.run import Fragment, Storage
from gradientmail.features.incremental.fields import ThinRound, ThinSnapshot


@dataclass
class ThinStorage(Storage):
    """The storage rules of incremental commits: each stores only its update to the parameters.

    One version in ``every`` is also stored in full, after its commit.
    """

    every: int = 1
    fragments: int = 1
    stored = ("update",)

    def has_delta(self, snapshot: SnapshotRecord) -> bool:
        """False if its node has held the pseudo-gradient back, and uploads it only if needed."""
        return not ThinSnapshot.of(snapshot).kept

    def mean_bytes(self, fragment: Fragment) -> float:
        """The update, and its share of a full version."""
        return (
            fragment.update.nbytes if fragment.update else 0
        ) + fragment.theta.nbytes / self.every

    def base(self, record: RoundRecord) -> int:
        """The newest version whose ``theta`` is stored, which the commit's record names."""
        return ThinRound.of(record).whole

    def last_due(self, version: int, fragment: int) -> int:
        """The last version up to ``version`` whose ``theta`` is due to be stored."""
        offset = fragment * self.every // self.fragments  # the fragments take turns
        return version - (version + offset) % self.every
