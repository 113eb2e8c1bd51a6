"""Events about a script's training loop, its optimizer, and early stopping."""

from logging import INFO, WARNING

from gradientmail.events.base import Event, event_class


@event_class(WARNING)
class AverageNotUpdated(Event):
    """The tensors that were passed as ``ema=`` have not changed in the script's first steps."""

    steps: int

    def __str__(self) -> str:
        return (
            f"the script has not updated the tensors that it passed as ema= in {self.steps} steps. "
            "If its moving average replaces its tensors, it misses the other nodes' steps. Pass a "
            "function that returns the current ones, as in ema=lambda: ema.shadow_params"
        )


@event_class(INFO)
class StoppedEarly(Event):
    """The script has left its loop before the end, as early stopping does."""

    progress: float

    def __str__(self) -> str:
        return (
            f"the script has left its loop early, at {self.progress:.0%}. The run can be "
            "continued. To end it for all nodes with one model, call session.end_run() instead of "
            "break"
        )


@event_class(WARNING)
class NodeStoppedEarly(Event):
    """The script has left its loop before the end, while other nodes train on."""

    progress: float

    def __str__(self) -> str:
        return (
            f"the script has left its loop early, at {self.progress:.0%}, but other nodes "
            "train on and will end with another model. To end the run for all nodes with one "
            "model, call session.end_run() instead of break"
        )


@event_class(INFO)
class StepsSlowed(Event):
    """The merges take so long that the job would have too few sync intervals, so steps wait."""

    step_seconds: float

    def __str__(self) -> str:
        return (
            f"steps now wait, for up to {self.step_seconds:.2g} s each. The merges are slow beside "
            "this job's length, and too few sync intervals would give a worse model. To train at "
            "full speed anyway, start a new run with DiLoCo.auto(sync_every=16, adaptive=True)"
        )


@event_class(INFO)
class WaitingForOtherData(Event):
    """This node's data set is far ahead of another, so it waits until that has caught up."""

    def __str__(self) -> str:
        return (
            "this node's data is ahead of the job's other named data, so it waits for those nodes. "
            "All data sets end together, so that the model forgets none"
        )
