"""Lets a model take part in a run that holds its trained tensors in another dtype.

Loading the global weights Θ may round them. That rounding is no training, and must not reach the
next pseudo-gradient. So the node keeps the *remainder* ``Θ − round(Θ)`` of its last load, and adds
it to each copy of the model.
"""

from collections.abc import Callable, Mapping
from functools import cache
from typing import override

from gradientmail.arithmetic.library import quiet
from gradientmail.backend.base import Array, Backend, Parameters, Sums
from gradientmail.backend.wrapper import Wrapper
from gradientmail.events.base import shown_names
from gradientmail.events.reporting import inform
from gradientmail.utils.schema import TensorSpec
from gradientmail.utils.slices import whole_of, whole_schema, with_dtype

type Arrays = Mapping[str, Array]


def in_dtypes_of(
    specs: Mapping[str, TensorSpec], parameters: Parameters, backend: Backend
) -> Parameters:
    """Return ``parameters``, wrapped if some have other dtypes than a run's ``specs``."""
    dtypes = {spec.name: spec.dtype for spec in parameters.schema}
    own = {
        name: with_dtype(spec, dtypes[whole_of(spec).name])
        for name, spec in specs.items()
        if dtypes.get(whole_of(spec).name, spec.dtype) != spec.dtype
    }
    if not own:
        return parameters
    first = min(own)
    inform(
        f"the model has {shown_names([spec.name for spec in whole_schema(own.values())])} in "
        f"{own[first].dtype} and the run in {specs[first].dtype}, so they are converted on each "
        "load and upload. To avoid that, give the model the run's dtype"
    )
    casting = _Casting(parameters, backend, own)
    casting.schema = whole_schema(specs.values())
    return casting


class _Casting(Wrapper):
    """Converts between the run's arrays and the model's, in host memory."""

    def __init__(self, model: Parameters, backend: Backend, own: Mapping[str, TensorSpec]) -> None:
        """``own`` has the tensors and slices to convert, in the model's dtypes."""
        super().__init__(model)
        self._backend = backend
        self._own = own
        self._remainders: dict[str, Array] = {}
        """They are replaced and never modified, since a snapshot may still need the old ones."""

    @override
    def capture(self, arrays: Arrays) -> Callable[[], None]:
        copies = self._blanks(arrays)
        return self._converting(self._model.capture(copies), copies, arrays)

    @override
    def snapshot(self, arrays: Arrays, sums: Sums) -> tuple[Callable[[], None], Sums]:
        copies = self._blanks(arrays)
        wait_for_copy, readable_sums = self._model.snapshot(copies, sums)
        return self._converting(wait_for_copy, copies, arrays), readable_sums

    @override
    def stage(self, arrays: Arrays) -> Arrays:
        return arrays  # an origin's remainders are known only at the time of the write

    @override
    def apply(self, staged: Arrays, *, mixing: float = 0.0) -> None:
        rounded = self._rounded(staged, {})
        remainders = self._remainders_of(staged, rounded)
        self._model.apply(self._model.stage(rounded), mixing=mixing)
        self._remainders |= remainders

    @override
    def carry_over(self, staged: Arrays, origin: Arrays, share: float) -> bool:
        rounded = self._rounded(staged, {})
        remainders = self._remainders_of(staged, rounded)
        start = self._model.stage(self._rounded(origin, self._remainders))
        is_carried = self._model.carry_over(self._model.stage(rounded), start, share)
        self._remainders |= remainders
        return is_carried

    @override
    def release_model(self) -> None:
        super().release_model()
        self._remainders.clear()

    def _converting(
        self, wait_for_copy: Callable[[], None], copies: Arrays, arrays: Arrays
    ) -> Callable[[], None]:
        """Return a function that waits for the model's ``copies``, and then fills ``arrays``."""
        remainders = dict(self._remainders)

        @cache
        @quiet
        def convert() -> None:
            wait_for_copy()
            for name in self._own.keys() & arrays.keys():
                arrays[name][...] = self._fp32(name, copies[name]) + remainders.get(name, 0.0)

        return convert

    @quiet
    def _rounded(self, arrays: Arrays, remainders: Arrays) -> Arrays:
        """Return ``arrays`` without ``remainders``, in the model's dtypes."""
        rounded = self._blanks(arrays)
        for name in self._own.keys() & arrays.keys():
            rounded[name][...] = self._fp32(name, arrays[name]) - remainders.get(name, 0.0)
        return rounded

    @quiet
    def _remainders_of(self, arrays: Arrays, rounded: Arrays) -> dict[str, Array]:
        """Return what the rounding has lost. Float32 loses nothing."""
        remainders: dict[str, Array] = {}
        for name in self._own.keys() & arrays.keys():
            if self._own[name].dtype != "F32":
                remainders[name] = self._fp32(name, arrays[name]) - self._fp32(name, rounded[name])
        return remainders

    def _blanks(self, arrays: Arrays) -> Arrays:
        """Return ``arrays``, but zeros in the model's dtype for those that are converted."""
        return {
            name: self._zeros(name, self._own[name].dtype) if name in self._own else array
            for name, array in arrays.items()
        }

    def _fp32(self, name: str, array: Array) -> Array:
        copy = self._zeros(name, "F32")
        copy[...] = array
        return copy

    def _zeros(self, name: str, dtype: str) -> Array:
        spec = with_dtype(self._own[name], dtype)
        return self._backend.array(memoryview(bytearray(spec.nbytes)), dtype, spec.shape)
