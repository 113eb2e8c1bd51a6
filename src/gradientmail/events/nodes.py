"""Events about nodes that fail, and about nodes whose jobs differ."""

from logging import WARNING

from gradientmail.events.base import Event, event_class

MOST_SETTINGS = 3
"""A message names at most this many settings."""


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


@event_class(WARNING)
class SettingsDiffer(Event):
    """Two nodes train with different settings, such as their learning rates."""

    learner: str
    other: str
    settings: tuple[tuple[str, str, str], ...]
    """Each setting's name, its value on ``learner``, and its value on ``other``."""

    @property
    def named(self) -> str:
        """The first few settings with their values, in words."""
        named = "; ".join(
            f"{name} is {value} on {self.learner} and {other_value} on {self.other}"
            for name, value, other_value in self.settings[:MOST_SETTINGS]
        )
        if len(self.settings) > MOST_SETTINGS:
            named += f"; and {len(self.settings) - MOST_SETTINGS} more"
        return named

    def __str__(self) -> str:
        return (
            f"the nodes' settings differ: {self.named}. Unless that is intended, restart the node "
            "that is wrong with the other's settings"
        )
