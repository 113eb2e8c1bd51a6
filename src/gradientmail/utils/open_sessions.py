"""The sessions that are open in this process.

A user may rerun a notebook cell while its previous session is still open. Two sessions on one model
would undo each other's writes, so the new one closes the old one first. If a new session uses the
learner id of an older one, the older one checks its lease at once, not at its next renewal.
"""

import hashlib
import multiprocessing
import os
import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Protocol

from gradientmail.utils.fork_safety import lock_over_forks


@dataclass(frozen=True, slots=True, kw_only=True)
class Peers:
    """The callbacks through which a ``shared_queue`` reaches the session in its process."""

    is_ending: Callable[[], bool]
    """Whether the node has failed, or its next steps would find it stopping. Any thread."""
    has_read: Callable[[Any], None]
    """Takes the marker of a unit that the training thread has read to its end."""
    idle: Callable[[str | None], None] | None
    """Flushes without closing while the named reader waits; None ends the wait. Only the training
    thread may call it. It is None in a group, which cannot flush."""


class RankBroadcast(Protocol):
    """Broadcasts shared-queue units or data positions from a process group's first rank."""

    ranks: int

    def share(
        self, ids: Iterable[str], claimed: Iterator[str], has_ended: Callable[[], bool]
    ) -> Generator[str]:
        """Yield, on every rank, the units that the first rank has ``claimed`` among ``ids``."""
        ...


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class OpenSession:
    """A session's entry in the registry of this process, through which other code reaches it.

    Any thread may call its functions.
    """

    identity: frozenset[int]
    """The ``id`` of the model and of each parameter. Sessions of one model have some in common."""
    learner_id: str
    address: object
    """The session's argument ``mailbox``."""
    store: object
    """The mailbox that the session has opened; None on a rank that uses none."""
    peers: Peers | None
    """What a queue may ask of this node; None on a rank that uses no mailbox."""
    broadcast: RankBroadcast | None
    """Passes values from the first rank to the others; None outside a group."""
    poll_interval: float
    is_stopping: Callable[[], bool]
    """Whether ``Session.stopping`` is true, or the session is closed."""
    give_way: Callable[[], None]
    """Closes the session at once, because another one takes over the model."""
    end_if_interrupted: Callable[[], None]
    """Closes the session at once, if a notebook's cell has broken off its training."""
    check_lease: Callable[[], None]
    """Has the session check at once whether another one has replaced it."""
    disown: Callable[[], None]
    """Makes the session refuse to train, in a forked child."""
    thread: threading.Thread = field(default_factory=threading.current_thread)
    """The training thread."""


_lock = lock_over_forks()
_sessions: list[OpenSession] = []


def process_tag(pid: int | None = None) -> str:
    """Names this process, or its parent ``pid``, among those of all machines.

    ``multiprocessing`` draws a random key for each program, and passes it to all children.
    """
    key = bytes(multiprocessing.current_process().authkey)
    return hashlib.sha256(b"%d %b" % (pid or os.getpid(), key)).hexdigest()[:10]


def all_open() -> list[OpenSession]:
    """The open sessions, oldest first."""
    with _lock:
        return list(_sessions)


def sessions_with(identity: frozenset[int]) -> list[OpenSession]:
    """The open sessions that train this model."""
    return [session for session in all_open() if session.identity & identity]


def mailbox_at(address: object) -> object | None:
    """The store that an open session has opened for ``address``; None if there is none."""
    for session in all_open():
        if _comparable(session.address) == _comparable(address):
            return session.store
    return None


def _comparable(address: object) -> object:
    return os.fspath(address) if isinstance(address, os.PathLike) else address


def is_any_open() -> bool:
    """Whether this process has an open session."""
    return bool(all_open())


def is_in_use(store: object) -> bool:
    """Whether an open session has this store. Such a store has answered before."""
    return any(session.store is store for session in all_open())


def give_way_to(identity: frozenset[int]) -> None:
    """Close the sessions that train this model."""
    for other in sessions_with(identity):
        other.give_way()


def end_interrupted(address: object = None) -> None:
    """Close the sessions whose training a cell has broken off: all, or those of one ``address``."""
    for session in all_open():
        if address is None or _comparable(session.address) == _comparable(address):
            session.end_if_interrupted()


def opened(session: OpenSession) -> None:
    """Register a session that has joined, and have others with its id check their leases."""
    for other in all_open():  # they may be in other runs, so each checks its own mailbox
        if other.learner_id == session.learner_id:
            other.check_lease()
    with _lock:
        _sessions.append(session)


def closed(session: OpenSession | None) -> None:
    """Unregister ``session``, if it is registered."""
    with _lock:
        _sessions[:] = [other for other in _sessions if other is not session]


def _forget_all() -> None:
    """Disown all sessions in a forked child, where their threads do not run."""
    while _sessions:
        session = _sessions.pop()
        session.disown()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_all)
