"""Pickles of version 0.1.0 name some events by this module."""

from gradientmail import events


def __getattr__(name: str) -> object:
    if name not in dir(events):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(events, name)
