"""Leaves a script that merges and restarts its adapters, as in ReLoRA, to one node.

Nodes cannot make that change together. Each would merge its own adapters at its own moment. The run
would then take the base from one of them, and average the restarts as if they were training.
"""

from collections.abc import Callable

from gradientmail.backend.base import Parameters
from gradientmail.events import Callback, LoopCaution
from gradientmail.features.job.elders import Elders
from gradientmail.features.model_state.model_state import ModelState

RESTARTS = LoopCaution(
    subject="adapters",
    detail="the script has merged its adapters into the base model, and restarted them. Several "
    "nodes cannot do that together within a run",
    advice="Let the node that came first finish the run alone. To share such a job, give each "
    "stage a session and a mailbox of its own, and merge between the sessions",
)


class RestartedAdapters:
    """Lets the run hold a merged base, and refuses a node that has joined another before it merges.

    So the node that came first goes on alone, and the arrival of another never fails it.
    """

    def __init__(
        self,
        parameters: Parameters,
        model_state: ModelState,
        elders: Elders,
        *,
        is_creator: Callable[[], bool],
        emit: Callback,
    ) -> None:
        """``is_creator`` tells whether this node has created the run."""
        self._parameters = parameters
        self._model_state = model_state
        self._elders = elders
        self._is_creator = is_creator
        self._emit = emit
        self._has_warned = False

    def check(self) -> None:
        """Share the base weights if adapters were merged into them, or raise on a later node."""
        is_newcomer = not self._is_creator() and self._elders.present()  # it must look early
        bases = self._parameters.merged_bases()
        if not bases:
            return
        if is_newcomer and self._elders.await_one():
            raise RuntimeError(
                f"this node cannot share the run: {RESTARTS.detail}. {RESTARTS.advice}"
            )
        self._model_state.note_changed(bases)
        if not self._has_warned:
            self._has_warned = True
            self._emit(RESTARTS)
