"""Events about nodes that fail."""

from logging import WARNING

from gradientmail.events.base import Event, event_class


@event_class(WARNING)
class LearnerFailed(Event):
    """Another node has left the run because of an error, or because its terminal was closed."""

    learner: str
    error: str
    """The error's type, or the signal. The error's text is only in that node's own log."""

    def __str__(self) -> str:
        return f"{self.learner} has failed, and training continues without it: {self.error}"


@event_class(WARNING)
class HungUp(Event):
    """SIGHUP is about to end this process. The node first records that in the run."""

    learner: str

    def __str__(self) -> str:
        return (
            f"SIGHUP ends this process, so {self.learner} records that it has failed. To outlast a "
            "closed terminal, start it in tmux or with nohup. To merge its last steps first, add "
            "the signal to stop_on"
        )
