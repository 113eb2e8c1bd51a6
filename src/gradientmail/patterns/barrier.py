"""A barrier: nodes wait until a given number of them have arrived.

Each node's arrival is an object under ``barriers/{name}/``, and is never removed. So a name can
be used once in a run, a node counts once, and a late node passes at once.
"""

import asyncio
import math
import threading
from dataclasses import dataclass
from pathlib import Path

from gradientmail.core.exchange import node_ids
from gradientmail.events.base import shown_names
from gradientmail.events.reporting import logger, shown_address
from gradientmail.features.queues.keys import (
    BARRIERS,
    arrival_key,
    arrivals_prefix,
    parse_arrival_key,
)
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.blocking import BlockingMailbox
from gradientmail.node.arguments import (
    reopened,
    store_at,
    store_in_use,
)
from gradientmail.patterns.spelling import if_storable
from gradientmail.utils import open_sessions
from gradientmail.utils.checks import MOST_SECONDS, count_of, seconds_of
from gradientmail.utils.clock import Clock

POLL_SECONDS = 1.0
GRACE_SECONDS = 1.0
"""After the timeout, ``wait`` allows this many more seconds for a pending store call to finish."""
WARN_SECONDS = 30.0
WAITING = (
    "barrier %r%s has waited %g s; %d of %d nodes have arrived (%s). Every node needs the same "
    "mailbox address and its own id"
)


@dataclass(slots=True)
class Meeting:
    """One node's wait at one barrier, and what it has seen so far."""

    mailbox: Mailbox
    clock: Clock
    name: str
    learner: str
    parties: int
    poll_interval: float
    present: bool = False
    """Whether this node's arrival is known to be in the mailbox."""
    arrived: frozenset[str] = frozenset()
    """The learner ids in the last listing."""
    is_listing: bool = False
    """Whether a listing has been requested, and has not come yet."""

    async def complete(self, seconds: float) -> bool:
        """Arrive, then poll until all parties have arrived; False if ``seconds`` pass first."""
        deadline = self.clock.now() + seconds
        while True:
            if self.learner not in self.arrived:  # at first, or if the mailbox was cleared
                # The result does not matter. False means that this node has already arrived: in
                # a retried request, an earlier wait or an earlier process.
                await self.mailbox.put_if_absent(arrival_key(self.name, self.learner), b"")
                self.present = True
            self.is_listing = True
            keys = await self._arrivals()
            self.is_listing = False
            arrivals = filter(None, map(parse_arrival_key, keys))
            self.arrived = frozenset(learner for _, learner in arrivals)
            if len(self.arrived) >= self.parties:
                return True
            remaining = deadline - self.clock.now()
            if remaining <= 0:
                return False
            await self.clock.sleep(min(self.poll_interval, remaining))

    async def _arrivals(self) -> list[str]:
        """List the arrivals. Also meet published nodes, which do not normalize the name."""
        prefix = arrivals_prefix(self.name)
        raw_prefix = f"{BARRIERS}{self.name}/"
        keys = list(await self.mailbox.list(prefix))
        if raw_prefix != prefix:
            with if_storable(self.name):
                keys += await self.mailbox.list(raw_prefix)
                if raw_prefix + self.learner not in keys:
                    await self.mailbox.put_if_absent(raw_prefix + self.learner, b"")
        return keys


class Barrier:
    """Waits for other nodes over a mailbox. Any number of threads may wait at once.

    Args:
        mailbox: where the run is.
        learner_id: this node's name. Each name counts once.
        poll_interval: seconds between listings while waiting. The default yields to a shorter
            interval of an open session, so that the nodes pass close enough to share a round.

    """

    _follows_sessions = False

    def __init__(
        self, *, mailbox: Mailbox | str | Path, learner_id: str, poll_interval: float = POLL_SECONDS
    ) -> None:
        """Check the arguments; nothing is read or written."""
        self._address = mailbox
        self._mailbox = store_in_use(mailbox) or reopened(store_at(mailbox))
        self._learner = node_ids.learner_id_of(learner_id)
        self._poll_interval = seconds_of("poll_interval", poll_interval)
        self._follows_sessions = poll_interval is POLL_SECONDS  # a given 1.0 is another object
        self._has_worked = False

    def wait(self, name: str, *, parties: int, timeout: float | None = None) -> frozenset[str]:
        """Arrive at the barrier ``name``, and wait until at least ``parties`` nodes are there.

        Returns the ids of all nodes that have arrived. Calls to an unreachable store are
        retried. The mailbox is polled at least once, however short the ``timeout``.

        Raises:
            TimeoutError: too few nodes arrived within ``timeout`` seconds. The message lists
                those that did. This node's arrival stays, so it counts for other nodes and for a
                later wait.
            ValueError: the name is empty, or holds ``/`` or control characters; ``parties`` is
                below 1, or ``timeout`` below 0.

        """
        arrival_key(name, self._learner)  # raises for a wrong name
        wanted = count_of("parties", parties)
        seconds = math.inf if timeout is None else _checked_timeout(timeout)
        store = BlockingMailbox(self._mailbox, f"gradientmail-barrier-{self._learner}")
        interval = self._poll_interval
        if self._follows_sessions:
            for session in open_sessions.all_open():
                interval = min(interval, session.poll_interval)
        meeting = Meeting(
            store.mailbox, store.clock, name, self._learner, parties=wanted, poll_interval=interval
        )
        deadline = store.clock.now() + seconds
        try:
            call_timeout = None if seconds > threading.TIMEOUT_MAX / 2 else seconds + GRACE_SECONDS
            is_complete = store.call(self._meet(meeting, store, deadline), call_timeout)
            if is_complete:
                return meeting.arrived
        except TimeoutError:
            if store.clock.now() < deadline:  # the store raised it, not our timeout
                raise
        finally:
            if meeting.present:
                self._has_worked = True
            store.stop()
        raise TimeoutError(_timeout_message(meeting, seconds, store))

    async def _meet(self, meeting: Meeting, store: BlockingMailbox, deadline: float) -> bool:
        """Choose the mailbox, and wait. Choosing looks at folders, so it may hang in a mount."""
        mailbox = await asyncio.to_thread(
            lambda: store_in_use(self._address) or reopened(self._mailbox)
        )
        store.use(mailbox, has_worked=self._has_worked)
        meeting.mailbox = store.mailbox
        asyncio.get_running_loop().call_later(
            WARN_SECONDS, _log_waiting, meeting, shown_address(mailbox), WARN_SECONDS
        )
        return await meeting.complete(deadline - store.clock.now())


def _log_waiting(meeting: Meeting, where: str, seconds: float) -> None:
    """Log a long wait, and do so again when it has doubled. It ends with the event loop."""
    who = shown_names(sorted(meeting.arrived)) or "nobody"
    place = f" in {where}" if where else ""
    logger.info(WAITING, meeting.name, place, seconds, len(meeting.arrived), meeting.parties, who)
    asyncio.get_running_loop().call_later(seconds, _log_waiting, meeting, where, 2 * seconds)


def _checked_timeout(timeout: float) -> float:
    if isinstance(timeout, bool) or not isinstance(timeout, int | float):
        raise TypeError(f"timeout must be a number of seconds or None, not {timeout!r}")
    if not timeout >= 0:
        raise ValueError(f"timeout must be 0 seconds or more, or None, not {timeout!r}")
    return math.inf if timeout > MOST_SECONDS else float(timeout)


def _timeout_message(meeting: Meeting, seconds: float, store: BlockingMailbox) -> str:
    who = f" ({', '.join(sorted(meeting.arrived))})" if meeting.arrived else ""
    failure = ""
    if store.last_failure is not None:
        failure = f"; the store's last error was: {store.last_failure}"
    if meeting.present:
        details = "This node's arrival stays in the mailbox; call wait again to keep waiting"
    else:
        details = f"This node's arrival may not have been written{failure}"
    if meeting.is_listing:
        doubt = f"More may have arrived: the store has not answered the last listing{failure}"
        details = f"{doubt}. {details}"
    return (
        f"barrier {meeting.name!r}: {len(meeting.arrived)} of {meeting.parties} nodes had "
        f"arrived{who} after {seconds:g} s. {details}"
    )
