"""``HabitGuard``: decides whether a habit that works only on one machine ends a node."""

from collections.abc import Callable

from gradientmail.events import LoopCaution
from gradientmail.session.job.job_worker import has_elder
from gradientmail.session.loop import cautions
from gradientmail.session.loop.script import Script
from gradientmail.session.loop.shared_run import SharedRun

EARLY_STEPS = 8
"""A habit that belongs to every step has shown by then."""


class HabitGuard:
    """Warns of a script's habits, and refuses a node that has one and has joined another.

    So the node that came first goes on alone, and the arrival of another never fails it.
    """

    def __init__(
        self, script: Script, run: SharedRun, leave: Callable[[], None], *, manual_lr: bool
    ) -> None:
        """``leave`` closes the session. ``manual_lr`` is the argument of ``Session``."""
        self._script = script
        self._run = run
        self._leave = leave
        self._manual_lr = manual_lr
        self._habit: LoopCaution | None = None
        """The habit for which a newcomer is refused before its next iteration."""
        self._has_missed_epochs = False
        self._follows_stated_step = False

    def note(self, habit: LoopCaution, *, is_certain: bool = True) -> None:
        """Warn of a habit. It refuses a newcomer if the harm ``is_certain``, or it is early."""
        self._script.caution(habit)
        if is_certain or self._run.own_steps < EARLY_STEPS:
            self._habit = habit

    def note_rate(self, habit: LoopCaution, is_within_pass: bool) -> None:
        """Note that the rate has changed without the session's schedulers.

        Another scheduler counts its calls, and so is wrong by what the node has missed. A rate that
        is set by hand may follow the run, but one that goes on where a scheduler has stopped is
        that of a scheduler made anew.
        """
        if is_within_pass or self._has_missed_epochs:
            has_stopped = self._script.schedulers.courses.have_stopped
            self.note(habit, is_certain=has_stopped or habit is not cautions.OWN_COUNTER)
        else:
            self._script.caution(habit)

    def note_stated_step(self, *, is_stated: bool) -> None:
        """Note whether the last step was one that no node skips, and none such was missed."""
        self._follows_stated_step = is_stated

    def note_lone_call(self) -> None:
        """Note that the script has called a scheduler in the step before the last one only."""
        if not (self._follows_stated_step or self._manual_lr):
            self.note(cautions.LONE_CALLS)

    def note_missed_epochs(self) -> None:
        """Note that the script has not had a pass in some epochs."""
        self._has_missed_epochs = True
        if self._script.schedulers.courses.has_lone_epochs and not self._manual_lr:
            self.note(cautions.LONE_CALLS)

    def check(self) -> None:
        """Raise ``RuntimeError`` if the script has a habit, and a node before this one is alive."""
        run = self._run
        if self._habit is None or not run.state.is_newcomer:
            return
        if not has_elder(run.worker):
            run.refresh()
            return
        if run.own_steps <= EARLY_STEPS:
            raise cautions.refusal(self._habit)
        self._leave()
        raise cautions.late_refusal(self._habit)
