"""The sessions that are open in this process.

A user may rerun a notebook cell while its previous session is still open. Two sessions on one model
would undo each other's writes, so the new one closes the old one first. If a new session uses the
learner id of an older one, the older one checks its lease at once, not at its next renewal.
"""

# Some members of a session are private because users' subclasses may use any new public name.
# ruff: noqa: SLF001

import os
from typing import Protocol

from gradientmail.runtime.fork_safety import lock_over_forks


class OpenSession(Protocol):
    """The interface between sessions of one process. Safe on any thread."""

    identity: frozenset[int]
    """The ``id()`` of the model and of each parameter.

    If the sets of two sessions overlap, they train the same model.
    """

    _opened_at: tuple[object, object] | None
    """The session's argument ``mailbox``, and the store that it has opened for it, if any."""

    _polls_every: float
    """The session's ``poll_interval``."""

    @property
    def learner_id(self) -> str:
        """The session's id in its run."""
        ...

    def _held_up(self) -> frozenset[str]:
        """The live learners, this one included, if they may wait for this one's steps."""
        ...

    def give_way(self) -> None:
        """Close at once, because another session is taking over the model."""
        ...

    def check_lease(self) -> None:
        """Check soon whether the learner id is still this session's."""
        ...

    def disown(self) -> None:
        """Refuse to train from now on. This is called in a forked child."""
        ...


_lock = lock_over_forks()
_sessions: dict[int, OpenSession] = {}


def sessions_with(identity: frozenset[int]) -> list[OpenSession]:
    """The open sessions that train this model."""
    with _lock:
        return [one for one in _sessions.values() if one.identity & identity]


def mailbox_at(address: object) -> object | None:
    """The store that an open session has opened for ``address``; None if there is none."""
    with _lock:
        pairs = [one._opened_at for one in _sessions.values() if one._opened_at is not None]
    return next((store for given, store in pairs if _text(given) == _text(address)), None)


def _text(address: object) -> object:
    return os.fspath(address) if isinstance(address, os.PathLike) else address


def is_any_open() -> bool:
    """Whether this process has an open session."""
    with _lock:
        return bool(_sessions)


def poll_intervals() -> list[float]:
    """The ``poll_interval`` of each open session."""
    with _lock:
        return [one._polls_every for one in _sessions.values()]


def holds_up_steps(learner: str, arrived: frozenset[str]) -> bool:
    """Whether a learner that has not ``arrived`` at a barrier may wait for this one's steps.

    If no session has the id ``learner``, the barrier's ids are of another kind, and only count.
    """
    with _lock:
        sessions = list(_sessions.values())
    if own := [one for one in sessions if one.learner_id == learner]:
        return any(one._held_up() - arrived - {learner} for one in own)
    return any(len(one._held_up()) > len(arrived | {learner}) for one in sessions)


def is_in_use(store: object) -> bool:
    """Whether an open session has this store. Such a store has answered before."""
    with _lock:
        return any(one._opened_at and one._opened_at[1] is store for one in _sessions.values())


def give_way_to(session: OpenSession) -> None:
    """Close the sessions that train the same model as ``session``. Call this before it joins."""
    for other in sessions_with(session.identity):
        other.give_way()


def opened(session: OpenSession) -> None:
    """Register a session that has joined, and have others with its id check their leases."""
    with _lock:
        others = [one for one in _sessions.values() if one.learner_id == session.learner_id]
        _sessions[id(session)] = session
    for other in others:  # they may be in other runs, so each checks its own mailbox
        other.check_lease()


def closed(session: OpenSession) -> None:
    """Unregister ``session``, if it is registered."""
    with _lock:
        _sessions.pop(id(session), None)


def _forget_all() -> None:
    """Disown all sessions in a forked child, where their threads do not run."""
    for session in _sessions.values():
        session.disown()
    _sessions.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_all)
