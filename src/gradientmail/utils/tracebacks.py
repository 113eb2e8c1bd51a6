"""Leaves this library's frames out of the traceback of a refusal. Its message says what to do."""

from collections.abc import Generator, Iterable
from contextlib import ContextDecorator

from gradientmail.errors import RunConfigMismatch, SchemaMismatch


class PlainRefusals(ContextDecorator):
    """Drops the frames that a refusal has passed so far. It belongs around an outermost call."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if isinstance(error, RunConfigMismatch | SchemaMismatch):
            error.__traceback__ = None
            error.__cause__ = None  # this also hides the error's context


def with_plain_refusals[T](items: Iterable[T]) -> Generator[T, None, object]:
    """Yield ``items``, whose iteration may join a run."""
    with PlainRefusals():
        return (yield from items)
