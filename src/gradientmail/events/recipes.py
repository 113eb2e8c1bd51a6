"""Events about the update rule of a new run."""

from logging import INFO

from gradientmail.events.base import Event, event_class


@event_class(INFO)
class RecipeOff(Event):
    """An option that this node has passed switches off all or part of its new run's recipe."""

    options: tuple[str, ...]
    """The names of the options that do so."""

    def __str__(self) -> str:
        return (
            f"because of {' and '.join(self.options)}, the run does not follow the whole recipe "
            "for its kind of job, which makes up for splitting the steps among nodes. To get that "
            "recipe, start a new run without setting this"
        )


@event_class(INFO)
class OuterMomentumOff(Event):
    """This node has created a run without outer momentum, because its optimizers are a GAN's."""

    def __str__(self) -> str:
        return (
            "the script has several optimizers with a short momentum, as a GAN does, so the run "
            "uses no outer momentum. To use it, start a new run with outer_momentum=0.9"
        )
