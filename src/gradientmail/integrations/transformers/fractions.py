"""Makes fractional intervals, such as ``eval_steps=0.1``, follow the whole run's progress."""

import math
from typing import Any

from gradientmail.session.job.progress import JobProgress

FLAGS = {"logging": "should_log", "eval": "should_evaluate", "save": "should_save"}
"""For each kind of interval, the ``TrainerControl`` flag that triggers its action."""


class TransformersFractions:
    """Triggers logging, evaluation and saving by the run's progress, if set as a fraction.

    With ``eval_steps=0.1``, a node evaluates after each tenth of the run, as one machine would.
    """

    def __init__(self, position: JobProgress, planned_steps: int, args: Any) -> None:
        self._position = position
        self._planned_steps = planned_steps
        self._intervals = {
            kind: math.ceil(planned_steps * fraction)
            for kind in FLAGS
            if getattr(args, f"{kind}_strategy") == "steps"
            and 0 < (fraction := getattr(args, f"{kind}_steps")) < 1
        }
        self._step = self._run_step()

    def end_step(self, args: Any, state: Any, control: Any) -> None:
        """Override the flags that the trainer set from its own steps, unless training is ending."""
        before = self._step
        self._step = self._run_step()
        if control.should_training_stop:
            return
        for kind, interval in self._intervals.items():
            is_delayed = kind == "eval" and state.global_step < (args.eval_delay or 0)
            if self._step // interval > before // interval and not is_delayed:
                setattr(control, FLAGS[kind], True)
            elif state.global_step % getattr(state, f"{kind}_steps") == 0:
                setattr(control, FLAGS[kind], False)

    def _run_step(self) -> int:
        """Return the run's step, capped so that the final evaluation uses the merged model."""
        step = self._position.reached(self._planned_steps)
        return min(step, self._planned_steps - 1)
