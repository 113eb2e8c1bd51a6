"""Formats a run's count of samples in the unit that it really has: samples, steps or epochs."""

from gradientmail.events.base import shown_rate

SAMPLES = "samples"
STEPS = "steps"
"""The unit of a run whose loop over ``Session.steps`` has not stated its batch size."""
EPOCHS = "epochs"
"""The unit of a run that was created before its script had made a loader."""
EPOCH_SAMPLES = 10**9
"""In such a run, an epoch counts as this many samples."""


def in_unit(samples: float, unit: str) -> float:
    """Convert a run's count to a number of ``unit``."""
    return samples / EPOCH_SAMPLES if unit == EPOCHS else samples


def shown_amount(samples: float, unit: str) -> str:
    """Format a run's count without its unit, like ``12,800`` or, for epochs, ``2.50``."""
    return format(in_unit(samples, unit), ",.2f" if unit == EPOCHS else ",.0f")


def speed_unit(unit: str) -> str:
    """The unit of ``shown_speed``, such as ``samples/s``."""
    return "epochs/h" if unit == EPOCHS else f"{unit}/s"


def in_speed_unit(samples_per_second: float, unit: str) -> float:
    """Convert a run's speed to its ``speed_unit``."""
    return in_unit(samples_per_second, unit) * (3600 if unit == EPOCHS else 1)


def shown_speed(samples_per_second: float, unit: str) -> str:
    """Format a run's speed without its ``speed_unit``."""
    return shown_rate(in_speed_unit(samples_per_second, unit))
