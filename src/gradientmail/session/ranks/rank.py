"""``Rank``, the base class for each process of a node, and the messages of a collective call.

In a *collective call*, all ranks are inside the same method of the session. The first rank (the
*leader*) does the work, and the others (the *followers*) read and write their parameters for it.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

from gradientmail.features.job.state import RunState
from gradientmail.session.ranks.broadcast import StoreBroadcast
from gradientmail.session.ranks.link import Link
from gradientmail.session.ranks.part import Part

type JointCall = Literal[
    "Session", "step", "state_dict", "load_state_dict", "end", "close", "align"
]
"""A collective call, which all ranks must make together."""

type Skip = tuple[int, tuple[Any, ...]]
"""The message that cancels a step's collective call. Followers do not answer it.

It holds the number of steps until the next one, then the fields of ``RunState``. This is the
most frequent message, and a plain tuple is the quickest to pickle.
"""


class CollectiveStart(NamedTuple):
    """The message with which a node's first rank starts a collective call.

    Each other rank answers with the number of samples that it has trained on since the last one.
    """

    call: JointCall


class CollectiveEnd(NamedTuple):
    """The first rank's message that ends a collective call, and schedules the next one.

    It gives all ranks the call's result or error, and the state of the run.
    """

    call: JointCall
    run_state: RunState
    steps: int
    """Steps until the next collective call.

    This is a count and not a step number, because ranks may number steps differently after a
    restart.
    """
    unused: list[int]
    """The ranks may now release the snapshots and staged commits that have these numbers."""
    result: Any = None
    error: Exception | None = None

    @property
    def is_last(self) -> bool:
        """Whether the ranks disconnect after this collective call."""
        return self.call in ("close", "align") or (self.call == "Session" and bool(self.error))

    @property
    def is_confirmed(self) -> bool:
        """Whether all ranks must acknowledge this message, because a rank may disconnect next."""
        return self.is_last or self.error is not None


class Rank(ABC):
    """One process of a node with several ranks: the base class of ``Leader`` and ``Follower``.

    It runs the session's collective calls, which all ranks must make together. Used on the training
    thread.
    """

    def __init__(self, link: Link, part: Part) -> None:
        self.link = link
        self.part = part
        self.broadcast = StoreBroadcast(link)
        self.run_state = RunState()
        """The state of the run as of the last collective call, the same on all ranks."""
        self.steps = 0
        """The steps that this rank has made in its session."""
        self._steps_left = 0
        self._is_collective = False

    @abstractmethod
    def step(self, samples: int) -> None:
        """Count an optimizer step, and make a collective call if one is scheduled for it."""

    def run_collective[T](self, call: JointCall, work: Callable[[], T]) -> T:
        """Run ``work`` on the leader while the followers carry out its orders.

        Every rank returns the result of ``work``, or raises its error. Raises ``SessionClosed`` if
        a rank has left.
        """
        if self._is_collective:
            raise RuntimeError(
                f"{call} interrupted another call of this session. In a group, a signal handler or "
                "a callback cannot use the session: let it set a flag, or call sys.exit"
            )
        try:
            self._is_collective = True
            ending = self._attend(call, work)
        except BaseException as error:  # such as Ctrl-C, which leaves the ranks out of sync
            self.leave(error)
            raise
        finally:
            self._is_collective = False
        self.run_state = ending.run_state
        self._steps_left = ending.steps
        if ending.is_last:
            self.leave()
        if ending.error is not None:
            try:
                raise ending.error
            finally:
                del ending  # a cycle would keep the callers' frames alive, and the process group
        return ending.result

    @abstractmethod
    def _attend(self, call: JointCall, work: Callable[[], object]) -> CollectiveEnd:
        """Take this rank's part in one collective call."""

    def leave(self, error: BaseException | None = None) -> None:
        """Disconnect at once. The other ranks report ``error`` as the reason.

        Any thread may call this.
        """
        self.link.close(error)
        self.part.release()

    def release_model(self) -> None:
        """After leaving, drop the model, unless an interrupted collective call still uses it."""
        if self.link.broken.is_set() and not self._is_collective:
            self.part.release_model()
