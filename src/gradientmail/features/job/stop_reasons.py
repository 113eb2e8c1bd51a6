"""The reasons for which a node stops training.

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

from enum import StrEnum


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
