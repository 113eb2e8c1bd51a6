"""Notices parameters that a model gains during a session, and that the run cannot exchange."""

from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping

from gradientmail.backend.base import Array, Parameters, Sums
from gradientmail.events import Callback, ParametersStayLocal


class GrowingParameters(Parameters):
    """Parameters that warn, instead of raising, if the model gains a trainable parameter."""

    announce: Callback | None = None
    """The callback that receives the ``ParametersStayLocal`` warning. The session sets it."""
    _reported: frozenset[str] = frozenset()

    @abstractmethod
    def trainable_names(self) -> Iterable[str]:
        """The names of the parameters that are trainable now."""

    def check(self) -> None:
        """Report each trainable parameter outside the schema, once."""
        added = set(self.trainable_names()) - {spec.name for spec in self.schema} - self._reported
        if added and self.announce is not None:
            self._reported |= added
            self.announce(ParametersStayLocal(tensors=tuple(sorted(added))))

    def snapshot(self, arrays: Mapping[str, Array], sums: Sums) -> tuple[Callable[[], None], Sums]:
        """``check``, then take the snapshot."""
        self.check()
        return super().snapshot(arrays, sums)
