"""The base of the classes that change how a model's trained tensors are read and written."""

from collections.abc import Callable, Collection, Container, Mapping, Sequence
from typing import Any, override

from gradientmail.backend.base import Parameters
from gradientmail.backend.constants import Constant
from gradientmail.backend.state import Checksum, State, Values


class Wrapper(Parameters):
    """Passes on the calls of a training node that involve no array of a fragment."""

    def __init__(self, model: Parameters) -> None:
        """``model`` must have selected its tensors."""
        self._model = model
        self.schema = model.schema
        self.identity = model.identity
        self.averaged = model.averaged
        self.takes_slices = model.takes_slices

    @override
    def check_step(self) -> bool:
        return self._model.check_step()

    @override
    def finish_steps(self) -> None:
        self._model.finish_steps()

    @override
    def use_free_memory(self) -> None:
        self._model.use_free_memory()

    @override
    def release_model(self) -> None:
        self._model.release_model()

    @override
    def fingerprints(self) -> Mapping[str, str]:
        return self._model.fingerprints()

    @override
    def add_number(self, total: Any, value: Any) -> Any:
        return self._model.add_number(total, value)

    @override
    def readable_series(self, totals: Sequence[Any]) -> Callable[[], list[float]]:
        return self._model.readable_series(totals)

    @override
    def not_finite(self) -> list[str]:
        return self._model.not_finite()

    @override
    def checksums(self, names: Container[str] | None = None) -> Mapping[str, Checksum]:
        return self._model.checksums(names)

    @override
    def merged_bases(self) -> Collection[str]:
        return self._model.merged_bases()

    @override
    def constants(self) -> Mapping[str, Constant]:
        return self._model.constants()

    @override
    def read_state(self, names: Collection[str]) -> State:
        return self._model.read_state(names)

    @override
    def read_ahead(self, names: Collection[str]) -> Mapping[str, Callable[[], Values]]:
        return self._model.read_ahead(names)

    @override
    def write_state(self, state: State) -> None:
        self._model.write_state(state)
