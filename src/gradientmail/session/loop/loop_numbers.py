"""The iterator that ``Session.epochs`` and ``Session.steps`` return."""

from collections.abc import Callable, Generator, Iterator


class LoopNumbers(Iterator[int]):
    """Yields a loop's numbers, and notices a ``break`` even if the script keeps it in a variable.

    Python closes a generator only when it drops the last reference. So each ``for`` statement gets
    a generator that nothing else refers to. A later one continues where the run is.
    """

    def __init__(self, begin: Callable[[], Generator[int]]) -> None:
        """``begin`` makes a generator of the numbers that are left."""
        self._begin = begin
        self._numbers = begin()

    def __next__(self) -> int:
        return next(self._numbers)

    def __iter__(self) -> Iterator[int]:  # noqa: PYI034
        try:
            yield from self._numbers
        except GeneratorExit:
            self._numbers = self._begin()
            raise

    def close(self) -> None:
        """Leave the loop, as ``break`` does."""
        self._numbers.close()
