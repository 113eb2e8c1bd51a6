"""The states of a session.

| state         | entered by                                           | then ``step``      |
|---------------|------------------------------------------------------|--------------------|
| UNJOINED      | making a session with an optimizer                   | joins first        |
| OPEN          | joining                                              | counts the step    |
| ENDED_BY_LOOP | the loop's last pass, or a ``StopReason`` inside it  | does nothing       |
| CLOSED        | ``close``, an exception, or the program's exit       | raises             |
| REPLACED      | making another session with the same model           | raises             |
| FORKED        | a ``fork``, in the child                             | raises             |
"""

from enum import Enum, auto


class SessionState(Enum):
    """The lifecycle state of a ``Session``: not joined yet, open, or one of the ways to end."""

    UNJOINED = auto()
    OPEN = auto()
    ENDED_BY_LOOP = auto()
    CLOSED = auto()
    REPLACED = auto()
    FORKED = auto()

    def changed_to(self, wanted: "SessionState") -> "SessionState":
        """Return ``wanted`` if it may follow this state. Otherwise the state stays as it is."""
        return wanted if wanted in TRANSITIONS.get(self, ()) else self


TRANSITIONS = {
    SessionState.UNJOINED: (SessionState.OPEN, SessionState.CLOSED),
    SessionState.OPEN: (
        SessionState.ENDED_BY_LOOP,
        SessionState.CLOSED,
        SessionState.REPLACED,
        SessionState.FORKED,
    ),
}
"""The states that may follow each state. All others are final."""

CLOSED = "this session is closed; make a new Session to keep training"
REFUSALS = {
    SessionState.ENDED_BY_LOOP: CLOSED,
    SessionState.CLOSED: CLOSED,
    SessionState.REPLACED: "this session was closed: another Session was made with its model",
    SessionState.FORKED: (
        "a child made by fork cannot use its parent's session; make a new one with another id"
    ),
}
"""The message of ``SessionClosed`` in each final state."""
