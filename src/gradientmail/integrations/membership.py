"""A trainer's part in a run, whatever the framework: joining, counting, state, metrics, leaving."""

import inspect
import signal
import threading
import weakref
from collections.abc import Mapping
from dataclasses import replace
from multiprocessing import parent_process
from multiprocessing.util import Finalize
from pathlib import Path
from typing import Any, NamedTuple, Self

import torch
import torch.distributed as dist
from torch import Tensor, nn

from gradientmail.algorithm.diloco import DiLoCo, Rda
from gradientmail.data.feed import Feed
from gradientmail.events import Event, log_events
from gradientmail.events.metrics import ROUND, metrics_of
from gradientmail.events.reporting import checked, logger
from gradientmail.integrations.advice import Advice
from gradientmail.integrations.callers import is_handling_signal
from gradientmail.integrations.counting import Count, counter_for
from gradientmail.integrations.length import (
    Steps,
    TotalSamples,
    TrainerSession,
    warn_if_short,
    with_total,
)
from gradientmail.integrations.watching import pass_evaluation, show_progress
from gradientmail.mailbox.base import Mailbox
from gradientmail.runtime import stop_signals, workers
from gradientmail.session.session import Session

STRIPPED = (
    "this callback was sent to a process during a training, so it lacks its options: make a new "
    "GradientMailCallback"
)

_joined = threading.local()
"""``last`` is a weak reference to the ``Membership`` that has joined last on this thread."""


class Plan(NamedTuple):
    """What a trainer would do alone."""

    steps: float
    """Of the optimizer; −1 or infinity if that is unknown."""
    batch_size: int
    """On each rank."""
    accumulation: int
    done: int = 0
    """The steps in the checkpoint that it resumes from."""


class Membership:
    """Opens a session when training starts, and closes it when training ends.

    Each training gets a new session. Every rank of the trainer makes the same calls.
    """

    _is_stripped = False
    shows_progress = False
    """Whether to print the run's progress now and then."""
    _evaluated: Session | None = None
    """The session that gets the trainer's evaluations. The last one comes after its ``close``."""
    _unit = ""
    """The session's ``count``."""
    _advice: Advice | None = None
    _plan = Plan(-1, 1, 1)
    _step_samples = 0
    """About the samples of all ranks in the last step; 0 before the first."""

    def __init__(
        self,
        mailbox: Mailbox | str | Path,
        count: Count,
        total_samples: TotalSamples,
        options: Mapping[str, Any],
    ) -> None:
        """``options`` are passed to ``Session``. An unknown name raises ``TypeError`` at once."""
        known = inspect.signature(Session).parameters.keys() - {"model", "mailbox"}
        if unknown := sorted(options.keys() - known):
            raise TypeError(
                f"GradientMailCallback has no option {unknown[0]!r}. It takes those of Session "
                f"({', '.join(sorted(known))}); the run's go into algorithm=gm.DiLoCo.auto(...)"
            )
        self._mailbox = mailbox
        self.place = mailbox, options.get("learner_id")
        """The run and the id under which this trainer joins."""
        self._counter, self._count = counter_for(count), count
        self._is_planned = total_samples == "trainer"
        if self._is_planned and callable(count):
            raise ValueError(
                'total_samples="trainer" counts a step by the trainer\'s batch size: leave out '
                "count=, or give total_samples as a number in its unit"
            )
        callbacks = checked(options.get("callbacks", (log_events,)))
        self._options = with_total({**options, "callbacks": callbacks}, total_samples)
        self._samples: int | Tensor = 0
        self._metrics: dict[str, float] = {}
        self._ranks, self._readers, self._counts = 1, 1, True
        self.session: Session | None = None
        """The open session; None before and after the training."""
        self.stop_signal: int | None = None
        """The signal of ``stop_on`` that ends this training or ended the last, on all ranks."""

    def __getstate__(self) -> dict[str, Any]:
        """A copy has not joined."""
        idle = {"session": None, "_evaluated": None, "_advice": None, "_samples": 0}
        return vars(self) | idle | {"_metrics": self._metrics.copy()}

    @classmethod
    def stripped(cls) -> Self:
        """One that can always be pickled, because it has no options. It cannot join."""
        member = cls("", "samples", None, {})
        member._is_stripped = True
        return member

    def shield_workers(self) -> None:
        """Let workers that start before ``join`` outlive the signals of ``stop_on`` too."""
        workers.shield(self, stop_signals.checked(self._options.get("stop_on", ())))

    def prefer_merge(self, merge: Rda) -> None:
        """Set the merge of a run that this node creates, unless the user has chosen one."""
        algorithm = self._options.get("algorithm") or DiLoCo.auto()
        if isinstance(algorithm, DiLoCo) and "merge" in (algorithm.automatic or ()):
            self._options["algorithm"] = replace(algorithm, merge=merge)

    def join(self, model: nn.Module, plan: Plan, *, ranks: int, sharing: int = 1) -> None:
        """Open the session. If the trainer has several ``ranks``, they are one node.

        Each batch goes to ``sharing`` consecutive ranks, of which the first counts it.
        """
        if self._is_stripped:
            raise ValueError(STRIPPED)
        self._samples, self._ranks, self.stop_signal = 0, ranks, None
        self._plan, self._readers, self._step_samples = plan, ranks // sharing, 0
        self._counts = sharing == 1 or dist.get_rank() % sharing == 0
        self._metrics.clear()
        options = self._options | {"callbacks": (*self._options["callbacks"], self._note)}
        samples = plan.batch_size * plan.accumulation * self._readers
        steps = Steps(plan.steps, plan.done, samples)
        if ranks > 1:
            options.setdefault("group", dist.group.WORLD)
        self._end_predecessor()
        session = TrainerSession(model, self._mailbox, options, self._wanted_unit(), steps)
        self.session = self._evaluated = session
        self._unit = session.count
        if not callable(self._count):
            self._counter = counter_for("auto" if self._unit == "auto" else "samples")
        workers.release(self)  # the session has taken over
        self._advice = Advice(self.session) if ranks == 1 or dist.get_rank() == 0 else None
        _joined.last = weakref.ref(self)
        if parent_process() is not None and threading.current_thread() is threading.main_thread():
            # A forked child runs no ``atexit``, nor Lightning's ``on_exception``.
            Finalize(self, _leave_at_exit, (weakref.ref(self),), exitpriority=0)

    def _wanted_unit(self) -> str:
        if callable(self._count):
            return ""
        return "trainer" if self._is_planned else self._count

    def _end_predecessor(self) -> None:
        """End a session that an interrupted trainer has left open in this node's place.

        The new session would replace it anyway, and the old one would log that as an error.
        """
        last: Membership | None = getattr(_joined, "last", lambda: None)()
        if last is not None and last.place == self.place:
            last.abandon()

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load a saved state. If it is unusable or from another run, warn and keep the commit."""
        try:
            if self.session is not None:
                self.session.load_state_dict(state)
        except ValueError as error:
            logger.warning(
                "training goes on from the run's parameters, without the checkpoint's session "
                "state (%s)",
                error,
            )

    def state(self) -> dict[str, Any]:
        """The state for a checkpoint. It is empty except on rank 0 of an open session.

        It is also empty if several ranks save in a signal handler, as Lightning does on Slurm. The
        signal reaches each rank at another point, so they cannot call the session together.
        """
        if self.session is None or (self._ranks > 1 and is_handling_signal()):
            return {}
        return self.session.state_dict()

    def count(self, batch: object, feed: Feed | None = None) -> None:
        """Add a micro-batch to the next step. The sum stays on the batch's device until then."""
        if self._counts:
            added = self._plan.batch_size if self._unit == "trainer" else self._counter(batch)
            self._samples = self._samples + added
        if self._advice is not None:
            self._advice.see_batch(batch, feed)

    def see_rate(self, rate: float) -> None:
        """Note the rate of a schedule that began at 0 and ignores the run."""
        if self._advice is not None:
            self._advice.see_rate(rate, self._plan.steps * self._step_samples)

    def step(self, loss: object, *, skipped: bool = False) -> None:
        """End an optimizer step over the batches counted since the last one."""
        samples, self._samples = self._samples, 0
        if self.session is not None and not skipped:
            # Count a step even if its batches had no labels. It still moves the parameters, and all
            # ranks must count the same steps. In a plan, an epoch's last step counts as a full one.
            least = (
                self._plan.batch_size * self._plan.accumulation if self._unit == "trainer" else 1
            )
            own = max(int(samples), least) if self._counts else 0
            self.session.step(samples=own, loss=loss)
            is_first, self._step_samples = not self._step_samples, own * self._readers
            if is_first and self._advice is not None and not self._is_planned:
                unit = "tokens" if isinstance(samples, Tensor) else "samples"
                unit = "the results of count=" if callable(self._count) else unit
                warn_if_short(self.session, self._plan.steps, self._step_samples, unit)
            self.stop_signal = self.stop_signal or self.session.stop_signal

    def log_evaluation(self, metrics: Mapping[str, Any]) -> None:
        """Pass on an evaluation from between ``join`` and ``abandon``."""
        pass_evaluation(self._evaluated, metrics)

    @property
    def awaits_signal(self) -> bool:
        """Whether ``check_signal`` may still find one."""
        return bool(self.session and self._options.get("stop_on") and not self.stop_signal)

    def check_signal(self, device: torch.device) -> None:
        """Update ``stop_signal`` between two steps, where the ranks of a session do not meet."""
        if not self.awaits_signal:
            return
        own = stop_signals.caught(self._options["stop_on"])
        self.stop_signal = self.maximum(own, device) or None
        if self.stop_signal and not own:
            signal.raise_signal(self.stop_signal)  # so that this rank's session hurries too

    def maximum(self, value: int, device: torch.device) -> int:
        """The largest ``value`` of all ranks."""
        if self._ranks == 1:
            return value
        dist.all_reduce(values := torch.tensor(value, device=device), dist.ReduceOp.MAX)
        return int(values)

    @property
    def stopping(self) -> bool:
        """Whether the run's end or a signal of ``stop_on`` ends the training."""
        return self.session is not None and self.session.stopping

    def close(self) -> None:
        """Leave the run, with the newest commit in the model."""
        session, self.session = self.session, None
        if session is not None:
            session.close()
            self._metrics[ROUND], self.stop_signal = session.rounds_seen, session.stop_signal

    def abandon(self, error: BaseException | None = None) -> None:
        """Leave the run at once; the model stays as it is. The other ranks report ``error``."""
        session, self.session = self.session, None
        self._evaluated = None
        workers.release(self)
        if session is not None:
            session.__exit__(BaseException, error if isinstance(error, Exception) else None, None)

    def metrics(self) -> dict[str, float]:
        """The round that the model holds, and the newest value of every other metric."""
        metrics = self._metrics.copy()
        if self.session is not None:
            metrics[ROUND] = self.session.rounds_seen
        return metrics

    def _note(self, event: Event) -> None:
        self._metrics.update(metrics_of(event))
        if self.shows_progress:
            show_progress(event)


def _leave_at_exit(member: weakref.ref[Membership]) -> None:
    if (alive := member()) is not None:
        alive.abandon()
