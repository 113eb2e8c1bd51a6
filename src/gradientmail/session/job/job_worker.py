"""``JobWorker``: the interface through which training loops and trainers' callbacks use a node."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Mapping
from contextlib import closing
from typing import Any, NamedTuple

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.errors import RunConfigMismatch
from gradientmail.events import Event
from gradientmail.features.admission.admission import Statement
from gradientmail.features.job.fields import LoopState, Unit
from gradientmail.features.job.state import RunState
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.blocking import BlockingMailbox
from gradientmail.utils.open_sessions import RankBroadcast

type StoreRequest = Callable[[Mailbox], Coroutine[Any, Any, object]]


class JoinResult(NamedTuple):
    """What each rank of a node learns on joining: the node's id, and the run's options and unit."""

    learner_id: str
    algorithm: DiLoCo
    poll_interval: float
    unit: Unit | None
    first_samples: int
    """The samples that the run began with, from a checkpoint or from the run that it forks."""
    has_stopped_early: bool = False
    """Whether this trainer's early stopping has ended the job before."""
    has_described: bool = False
    """Whether this node is the first of a fork's job, or of a run that had no description."""
    found_ended: bool = False
    """Whether the job had ended when this node joined. Its results are then not this node's."""


class JobWorker(ABC):
    """The part of ``Worker`` that training loops and trainers' callbacks use after joining.

    Through it they count steps, read the run's state and emit events, on the training thread. The
    methods that are not abstract do nothing except on the first rank, which acts for the node.
    """

    store: Mailbox | None = None
    """The mailbox, if this process uses it. Of a node's ranks, only the first does."""
    broadcast: RankBroadcast | None = None
    """Broadcasts from the first rank; None in a node of one process."""

    @property
    def is_main(self) -> bool:
        """Whether this process is the node's first rank, or its only one."""
        return False

    @property
    @abstractmethod
    def run_state(self) -> RunState:
        """The state of the run that a training loop may act on. It is the same on all ranks."""

    @property
    @abstractmethod
    def step(self) -> Callable[[int], None]:
        """The function that counts an optimizer step's samples, and syncs what is due."""

    @property
    @abstractmethod
    def note(self) -> Callable[[Mapping[str, object]], None]:
        """The function that adds metrics to the next step."""

    def emit(self, event: Event) -> None:
        """Send an event to the node's callbacks."""

    def compare(self, statement: Statement) -> None:
        """Raise ``RunConfigMismatch`` unless the run's job has this part too."""

    def record_early_stop(self, statement: Statement) -> None:
        """After leaving, record that early stopping has ended the job."""

    def report_loop(self, state: LoopState) -> None:
        """Let the next snapshots tell the other nodes of this state of the training loop."""

    def await_elder(self) -> bool:
        """Return whether a node that was in the run before this one is alive. It may wait."""
        return False

    def end_run(self, *, waits: bool = False) -> None:
        """Ask all nodes to end the run. If it ``waits``, the request is stored when it returns."""

    def note_batches(self, batches: int) -> None:
        """Note that the script has trained on some batches, with or without optimizer steps."""

    def end_by_count(self) -> None:
        """Let the run end by its samples, since the script does not read whole, equal epochs."""

    @abstractmethod
    def await_end(self) -> bool:
        """After a loop's last step, wait for the run's end. Return True if the run lacks steps."""


def check_statement(worker: JobWorker, statement: Statement) -> None:
    """After joining, raise ``RunConfigMismatch`` on all ranks if this is not the run's job."""

    def refusal(_: Mailbox) -> str:
        try:
            worker.compare(statement)
        except RunConfigMismatch as error:
            return str(error)
        return ""

    if message := _ask_first_rank(worker, refusal):
        raise RunConfigMismatch(message)


def has_elder(worker: JobWorker) -> bool:
    """Return the first rank's answer to ``await_elder`` on all ranks."""
    return bool(_ask_first_rank(worker, lambda _: "yes" if worker.await_elder() else ""))


def ask_store(worker: JobWorker, request: StoreRequest) -> str:
    """Make a request on the first rank. All ranks get its answer as text, empty for None."""

    def answer(mailbox: Mailbox) -> str:
        store = BlockingMailbox(mailbox, "gradientmail-job")
        try:
            return str(store.call(request(store.mailbox)) or "")
        finally:
            store.stop()

    return _ask_first_rank(worker, answer)


def _ask_first_rank(worker: JobWorker, question: Callable[[Mailbox], str]) -> str:
    answers = map(question, [] if worker.store is None else [worker.store])
    if worker.broadcast is None:
        return next(answers)
    with closing(worker.broadcast.share(["job"], answers, lambda: False)) as shared:
        return next(shared, "")
