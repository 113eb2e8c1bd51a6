"""A node's connection to a mailbox: its access with retries, its lease, and its asyncio tasks.

It exists before the node has found a run, since the node that creates a run needs a lease too. So
``leave`` cleans up at any stage, even after joining has failed.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from random import Random

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.lease import Lease
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.learner.shared_state import SharedState
from gradientmail.core.syncer.failures import Failures
from gradientmail.core.syncer.lease_renewer import LeaseRenewer
from gradientmail.core.syncer.polling.identity import REPLACED, RunIdentity
from gradientmail.core.syncer.polling.run_poller import RunPoller
from gradientmail.core.syncer.settings import Settings
from gradientmail.core.syncer.tasks import Tasks
from gradientmail.errors import (
    LearnerReplaced,
    MailboxUnavailable,
    ProtocolError,
)
from gradientmail.events import (
    Event,
    LeaseLost,
    LeaseRenewed,
    StoreAvailable,
    StoreUnavailable,
)
from gradientmail.mailbox.base import Mailbox, Throttled
from gradientmail.mailbox.retrying import RetryingMailbox
from gradientmail.utils.clock import Clock, Flag, Offload

THROTTLED_DELAY_SECONDS = 2.0
"""A store that throttles requests counts as unavailable once a retry waits longer than this."""


class NodeConnection:
    """A node's access to the mailbox, with the lease on its id and its background tasks.

    It retries requests, and stops all writes if a newer session takes the id. Used
    on the background thread, one call at a time.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        settings: Settings,
        shared_state: SharedState,
        *,
        clock: Clock,
        random: Random,
        hashing: Offload,
        take: Callable[[int], memoryview],
        emit: Callable[[Event], None],
        exchange_type: type[Exchange] = Exchange,
    ) -> None:
        """Nothing is written yet. ``hashing`` hashes and compresses payloads."""
        self._learner = settings.learner
        self._shared_state = shared_state
        self._clock = clock
        self.began_at = clock.now()
        self._emit = emit
        self._retrying = self._retried(mailbox, random)
        self.exchange = exchange_type(self._retrying)
        self.payloads = PayloadCache(
            self._retrying, offload=hashing, take=take, compressed=settings.compressed
        )
        self.failures = Failures(emit)
        self.identity = RunIdentity(self.exchange, emit, self._on_replaced)
        self.token = f"{random.getrandbits(64):016x}"
        """Distinguishes this process from others with the same learner id."""
        self._lease = Lease(
            self._retrying,
            settings.learner,
            self.token,
            self._observe_leases,
            now=clock.now,
            wall=clock.wall,
            every=settings.lease_every,
            processes=settings.processes,
            timeout=settings.lease_timeout,
        )
        self.renewer = LeaseRenewer(self._lease, clock, settings, self.failures)
        self._holds_lease = False
        self._renewal = Tasks(shared_state.fail)
        """Renews the lease. It outlasts ``tasks``."""
        self.tasks = Tasks(shared_state.fail)
        """The node's background tasks. If one fails, the next ``step`` raises its error."""
        self.stop_closing = Flag()
        """Set once this node must close no further round: it leaves, or has lost its id or run."""
        self.leaving = Flag()
        """Set when the node leaves cleanly."""
        self._poller: RunPoller | None = None
        """The node's view of its run; None until it holds the run's parameters."""
        self.has_joined = False
        """Whether the syncer has started. Until then, the node may still turn to another run."""

    def _retried(self, mailbox: Mailbox, random: Random) -> RetryingMailbox:
        """Wrap the mailbox, so that failing calls are retried."""
        emit = self._emit
        return RetryingMailbox(
            mailbox,
            clock=self._clock,
            random=random,
            on_unavailable=self._on_unavailable,
            on_available=lambda call, wait: emit(StoreAvailable(operation=call, seconds=wait)),
        )

    def _on_unavailable(self, operation: str, error: MailboxUnavailable, delay: float) -> None:
        if isinstance(error, Throttled) and delay <= THROTTLED_DELAY_SECONDS:
            return
        answered = self._retrying.answered
        event = StoreUnavailable(
            operation=operation, error=str(error), retry_seconds=delay, answered=answered
        )
        self._emit(event)

    def follow(self, poller: RunPoller) -> None:
        """Attach the run's poller, which from now on receives every listing of the leases."""
        self._poller = poller

    async def hold_lease(self) -> None:
        """Take the lease unless it is held, and renew it. An older session with this id stops."""
        if not self._holds_lease:
            self._holds_lease = True  # set first: a cancelled ``acquire`` may leave a heartbeat
            await self._lease.acquire()
            self._renewal.start_endless(self.renewer.run(self._after_renewal))
        if self._poller is not None:
            await self._poller.refresh_leases()

    async def give_up_lease(self) -> None:
        """Delete the lease, so that no round waits for this node. Its other tasks go on."""
        await self._renewal.cancel()
        await self._lease.release()
        self._holds_lease = False

    async def leave(self, *, max_wait: float, finish: bool) -> str | None:
        """Stop all tasks and delete the lease, within ``max_wait`` seconds.

        If ``finish`` is set, a commit under way and its garbage collection are completed first.
        Returns why the lease could not be deleted, or None.
        """
        try:
            async with asyncio.timeout(max_wait):
                if finish:
                    self.stop_closing.set()
                    self.leaving.set()
                    await self.tasks.finish(max_wait / 2)
                await self.tasks.cancel()
                if self._holds_lease:
                    await self._lease.release()
        except Exception as error:
            return str(error) or f"the mailbox has not answered for {max_wait:g} s"
        finally:
            await self.abandon()
        return None

    async def abandon(self) -> None:
        """Cancel all tasks at once, and write nothing."""
        self._renewal.cancel_endless()
        await self.tasks.cancel()
        await self._renewal.cancel()

    def _observe_leases(self, keys: Sequence[str]) -> None:
        if self._poller is not None:
            self._poller.observe_leases(keys)

    async def _after_renewal(self, is_held: bool) -> bool:
        """Return whether to go on renewing. If the run or the id is lost, stop the node."""
        learner = self._learner
        poller = self._poller
        is_doubted = (
            self._lease.had_vanished or not is_held or self._shared_state.failure is not None
        )
        if poller and self.has_joined and is_doubted and not await self.identity.confirm():
            # Delete this node's objects, which the new run would mistake for its own.
            rounds = range(poller.next_round, self._shared_state.publishing + 1)
            with suppress(ProtocolError):  # those of a failed attempt were deleted with it
                await self.exchange.delete(
                    layout.snapshot_key(round_number, learner) for round_number in rounds
                )
            await self._lease.release()
            return False
        if is_held:
            live = () if poller is None else tuple(sorted(poller.roster.live))
            self._emit(LeaseRenewed(beat=self._lease.beat, live=live))
            return True
        self._emit(LeaseLost(learner=learner))
        error = LearnerReplaced(
            f"a newer session has joined this run as {learner!r}, so this one stops publishing. "
            "Stop this session, or give each session a unique learner_id (sessions in one process "
            "share the default id). Ranks that train one model together need group="
        )
        self._stop_writing(error)
        return False

    def _on_replaced(self) -> None:
        """Stop the node, whose run is gone, and start a renewal, which deletes its objects."""
        self._stop_writing(ProtocolError(REPLACED))
        self.renewer.check()

    def _stop_writing(self, error: Exception) -> None:
        """Stop all writes, even if ``close`` is never called, and make ``step`` raise."""
        self.stop_closing.set()
        self.tasks.cancel_endless()
        self._shared_state.fail(error)
