"""The validated arguments of a ``GradientMailCallback``, which last across ``fit`` calls."""

import inspect
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.core.exchange.node_ids import learner_id_of
from gradientmail.events import Event, log_events
from gradientmail.events.reporting import EventEmitter, checked
from gradientmail.features.admission.jobs import Job
from gradientmail.features.sharding.loaders import checked_deal
from gradientmail.integrations.common.counting import Count, counter_for
from gradientmail.integrations.common.planned_session import TotalSamples, with_total
from gradientmail.integrations.common.sweep import Sweep, Trial
from gradientmail.mailbox.base import Mailbox
from gradientmail.session.lateness import after_looking
from gradientmail.session.launch import Launch, disagreement, with_added_signals
from gradientmail.session.lookup import run_id_in
from gradientmail.session.session import Session

FROM_THE_TRAINER = {"model", "mailbox", "optimizer", "scheduler", "ema", "ema_decay", "manual_lr"}
"""The arguments of ``Session`` that a callback does not accept as options."""


class KeyedSweep(Sweep):
    """A sweep that opens its trials with the customer key of ``gradientmail run``, if any."""

    def mailbox_at(self, address: str) -> Mailbox | str:
        """Return what a session takes for this address."""
        return Launch.inherited().with_key(address)


def launched(
    mailbox: object, options: Mapping[str, Any], total: TotalSamples, *, is_sweep: bool = False
) -> tuple[Any, dict[str, Any]]:
    """Return a callback's mailbox and keywords of ``Session``, with its length and the flags."""
    launch = Launch.inherited()
    length = launch.flags.get("algorithm", DiLoCo()).total_samples
    if length and total == "trainer":
        raise disagreement("total_samples", "'trainer'", str(length))
    return launch.applied(mailbox, with_total(options, total), is_sweep=is_sweep)


@dataclass(frozen=True, eq=False)
class CallbackOptions:
    """The validated arguments of a ``GradientMailCallback``."""

    mailbox: Mailbox | str | Path
    count: Count
    is_planned: bool
    """Whether ``total_samples`` is ``"trainer"``."""
    session: dict[str, Any]
    """The keyword arguments of ``Session``."""
    deal: bool | str = True
    resume: bool = True
    sweep: Sweep | None = None
    trial: Trial | None = None
    """The trial that ``for_training`` has chosen."""
    manage_outputs: bool = True

    @classmethod
    def checked(
        cls,
        mailbox: Mailbox | str | Path | None,
        count: Count,
        total_samples: TotalSamples,
        session: Mapping[str, Any],
        *,
        deal: bool | str = True,
        resume: bool = True,
        sweep: bool | Sweep = False,
        manage_outputs: bool = True,
    ) -> Self:
        """Add the flags of ``gradientmail run``, and raise before the script loads its model."""
        known = inspect.signature(Session).parameters.keys() - FROM_THE_TRAINER
        if unknown := sorted(session.keys() - known):
            raise TypeError(
                f"GradientMailCallback has no option {unknown[0]!r}. It takes those of Session "
                f"({', '.join(sorted(known))}); the run's go into algorithm=gm.DiLoCo.auto(...)"
            )
        if not isinstance(resume, bool):
            raise TypeError("resume must be True or False; pass a checkpoint's path to the trainer")
        launch = Launch.inherited()
        count = launch.choice("count", count, default="auto")
        deal = launch.choice("deal", checked_deal(deal), default=True)
        resume = launch.choice("resume", resume, default=True)
        sweep = sweep or launch.flags.get("sweep", False)
        manage_outputs = launch.choice("manage_outputs", manage_outputs, default=True)
        counter_for(count)
        is_planned = total_samples == "trainer"
        if is_planned and callable(count):
            raise ValueError(
                'total_samples="trainer" counts a step by the trainer\'s batch size: leave out '
                "count=, or give total_samples as a number in its unit"
            )
        callbacks = checked(session.get("callbacks", (log_events,)))
        keywords = {**session, "callbacks": callbacks}
        address, keywords = launched(mailbox, keywords, total_samples, is_sweep=bool(sweep))
        trials = KeyedSweep(address) if sweep and not isinstance(sweep, Sweep) else sweep or None
        if trials is None:
            keywords["restart"] = after_looking(address, keywords.get("restart", False))
        return cls(
            address,
            count,
            is_planned,
            keywords,
            deal,
            resume,
            trials,
            manage_outputs=manage_outputs,
        )

    def for_training(
        self, ask: Callable[[Callable[[], Any]], Any], describe: Callable[[], Job]
    ) -> Self:
        """Return the options for the next training. ``ask`` calls a function on the first rank.

        ``describe`` returns as much of the training's job as is known. Only a sweep calls it.
        """
        session = with_added_signals(self.session)
        if (sweep := self.sweep) is None:
            return replace(self, session=session)
        trial = ask(lambda: sweep.trial_for(describe(), self.session))
        session["restart"] = session.get("restart") or trial.restart
        mailbox = sweep.mailbox_at(trial.address)
        return replace(self, mailbox=mailbox, session=session, trial=trial)

    def may_continue(self, run_id: str) -> bool:
        """Whether the next training could be that of this run. On the first rank."""
        if self.sweep is None:
            return run_id == run_id_in(self.mailbox)
        return self.sweep.may_continue(run_id)

    def joining(self) -> AbstractContextManager[None]:
        """Take the trial, if this is one, once the block has joined the run."""
        if self.sweep is None or self.trial is None:
            return nullcontext()
        return self.sweep.joining(self.trial)

    def note_interrupt(self) -> None:
        """Let a later training continue the trial, if this is one."""
        if self.sweep is not None and self.trial is not None:
            self.sweep.give_back(self.trial)

    def emit(self, event: Event) -> None:
        """Send an event to the user's callbacks, on this thread. It needs no open session."""
        EventEmitter(self.session["callbacks"])(event)

    @property
    def name(self) -> str:
        """The node's ``learner_id``; empty if it gets a new one at each start."""
        name = self.session.get("learner_id")
        return "" if name is None else learner_id_of(name)

    @property
    def place(self) -> tuple[object, str]:
        """The mailbox, and the name under which the trainer joins its run."""
        return self.mailbox, self.name

    @property
    def unit(self) -> str:
        """The ``count`` of the trainer's ``JobPlan``."""
        if callable(self.count):
            return ""
        return "trainer" if self.is_planned else self.count


def as_fine_tuning(session: dict[str, Any]) -> dict[str, Any]:
    """Return these keywords of ``Session`` with ``fine_tuning=True``, unless the user decided."""
    algorithm = session.get("algorithm") or DiLoCo.auto()
    if not isinstance(algorithm, DiLoCo):  # the session raises the error
        return session
    if algorithm.automatic is None or algorithm.fine_tuning is not None:
        return session
    return session | {"algorithm": replace(algorithm, fine_tuning=True)}
