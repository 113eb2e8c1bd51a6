"""The states of a session, and its reasons to stop training.

| state         | entered by                                           | then ``step``      |
|---------------|------------------------------------------------------|--------------------|
| UNJOINED      | making a session with an optimizer                   | joins first        |
| OPEN          | joining                                              | counts the step    |
| ENDED_BY_LOOP | the loop's last pass, or a ``StopReason`` inside it  | does nothing       |
| CLOSED        | ``close``, an exception, or the program's exit       | raises             |
| REPLACED      | making another session with the same model           | raises             |
| FORKED        | a ``fork``, in the child                             | raises             |

| reason   | the run    | a loop over ``epochs``         | a loop over ``steps``   |
|----------|------------|--------------------------------|-------------------------|
| FINISHED | is over    | goes to its last epoch         | goes to its last step   |
| ENDED    | is over    | goes to its last epoch         | goes to its last step   |
| SIGNAL   | can go on  | closes, and exits the program  | ends                    |
| STOPPED  | can go on  | closes, and ends               | ends                    |
| DONE     | can go on  | has ended, and the node fails unless others finish it    |
| EARLY    | can go on  | was left by ``break``          | was left by ``break``   |
| PROGRAM  | can go on  | never trained, or there is none                          |

After SIGNAL and STOPPED, a process whose run has a length exits with a failure in any loop.
"""

from enum import Enum, StrEnum, auto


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


class StopReason(StrEnum):
    """Why a node stops training. If several reasons hold, the first of these counts."""

    FINISHED = "finished"
    """Every fragment holds the whole job."""
    ENDED = "ended"
    """A node has called ``end_run``."""
    SIGNAL = "signal"
    """A ``stop_on`` signal was received."""
    STOPPED = "stopped"
    """``gradientmail stop`` has asked the run or this node to stop."""
    DONE = "done"
    """The script or its trainer has made all the steps that it planned for the whole job."""
    EARLY = "early"
    """The script or its trainer has stopped early."""
    PROGRAM = "program"
    """The script has closed the session for a reason of its own."""


RUN_IS_OVER = (StopReason.FINISHED, StopReason.ENDED)
"""After these, no node can continue the run."""
INTERRUPTIONS = (StopReason.SIGNAL, StopReason.STOPPED)
"""These come from outside the script, and leave the run unfinished."""
