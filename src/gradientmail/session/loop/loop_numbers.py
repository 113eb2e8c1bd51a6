"""The iterator that ``Session.epochs`` and ``Session.steps`` return."""

from collections.abc import Callable, Generator, Iterator

from gradientmail.utils.tracebacks import PlainRefusals


class LoopNumbers(Iterator[int]):
    """Yields a loop's numbers, and notices a ``break`` even if the script keeps it in a variable.

    Python closes a generator only when it drops the last reference. So each ``for`` statement gets
    a generator that nothing else refers to. A later one continues with the next number.
    """

    def __init__(self, numbers: Generator[int], note_left: Callable[[], None]) -> None:
        """``note_left`` is called whenever a ``for`` statement is left early."""
        self._numbers = numbers
        self._note_left = note_left

    @PlainRefusals()
    def __next__(self) -> int:
        return next(self._numbers)

    def __iter__(self) -> Iterator[int]:  # noqa: PYI034
        try:
            with PlainRefusals():
                for number in self._numbers:  # noqa: UP028  `yield from` would close them
                    yield number
        except GeneratorExit:
            self._note_left()
            raise

    def close(self) -> None:
        """Leave the loop for good."""
        self._numbers.close()
