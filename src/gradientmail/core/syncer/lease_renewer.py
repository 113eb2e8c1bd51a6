"""Renews a node's lease, and notices when the node has lost its id or its run."""

from collections.abc import Awaitable, Callable, Sequence

from gradientmail.core.exchange.lease import Lease
from gradientmail.core.syncer.failures import Failures
from gradientmail.core.syncer.settings import Settings
from gradientmail.utils.clock import Clock, Flag, wait_or_sleep


class LeaseRenewer:
    """Renews a lease on schedule, and at once if it may be lost. Used on the background thread."""

    def __init__(self, lease: Lease, clock: Clock, settings: Settings, failures: Failures) -> None:
        self._lease = lease
        self._clock = clock
        self._settings = settings
        self._failures = failures
        self._due = Flag()
        self._listed_beat = 0

    def check(self) -> None:
        """Renew the lease now, to find out whether another process has taken it."""
        self._due.set()

    def look_for_own(self, leases: Sequence[str]) -> None:
        """Renew at once if this process's heartbeat is gone: a newer process may have deleted it.

        A heartbeat counts as gone only if an earlier listing showed it. Otherwise this listing may
        simply predate it.
        """
        if self._lease.is_among(leases):
            self._listed_beat = self._lease.beat
        elif self._listed_beat == self._lease.beat:
            self.check()

    async def run(self, after_renewal: Callable[[bool], Awaitable[bool]]) -> None:
        """Keep renewing while ``after_renewal`` returns True. It gets whether the id is held."""
        every = self._settings.lease_every
        pause = every
        while True:
            await wait_or_sleep(self._clock, pause, self._due)
            self._due.clear()
            try:
                is_held = await self._lease.renew()
                if not await after_renewal(is_held):
                    return
            except Exception as error:
                # Retry soon: after another ``lease_every`` the lease might have expired.
                pause = min(self._settings.poll_interval, every)
                self._failures.failed("lease", error)
                continue
            pause = every
            if self._lease.deletion_error is None:
                self._failures.worked("lease")
            else:  # the lease was renewed, but its old heartbeats could not be deleted
                self._failures.failed("lease", self._lease.deletion_error)
