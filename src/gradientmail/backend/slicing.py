"""Lets a backend that knows only whole tensors take part in a run that has slices."""

from collections.abc import Callable, Iterable, Mapping
from typing import override

from gradientmail.backend.base import Array, Backend, Parameters, Sums
from gradientmail.backend.casting import in_dtypes_of
from gradientmail.backend.wrapper import Wrapper
from gradientmail.utils.schema import TensorSpec
from gradientmail.utils.slices import SliceSpec, byte_offset, whole_of, whole_schema, with_dtype

type Arrays = Mapping[str, Array]


def taking_slices(
    parameters: Parameters, backend: Backend, specs: Mapping[str, TensorSpec]
) -> Parameters:
    """Return ``parameters``, wrapped if they could not read and write a run's ``specs``.

    Those may be slices, and may have other dtypes than the model.
    """
    has_slices = any(isinstance(spec, SliceSpec) for spec in specs.values())
    if has_slices and not parameters.takes_slices:
        dtypes = {spec.name: spec.dtype for spec in parameters.schema}
        own = {name: with_dtype(spec, dtypes[whole_of(spec).name]) for name, spec in specs.items()}
        parameters = _HostSlicing(parameters, backend, own)
    return in_dtypes_of(specs, parameters, backend)


class HostTensors:
    """New host arrays for the whole tensors of ``specs``, filled with zeros."""

    def __init__(self, backend: Backend, specs: Iterable[TensorSpec]) -> None:
        self._backend = backend
        schema = whole_schema(specs)
        # Not pooled: the user or the framework may keep the arrays.
        self._buffers = {spec.name: memoryview(bytearray(spec.nbytes)) for spec in schema}
        self.arrays = {spec.name: self.view(spec) for spec in schema}

    def view(self, spec: TensorSpec) -> Array:
        """Return the array of one of the tensors, or of a slice of one."""
        start = byte_offset(spec)
        buffer = self._buffers[whole_of(spec).name][start : start + spec.nbytes]
        return self._backend.array(buffer, spec.dtype, spec.shape)


class _HostSlicing(Wrapper):
    """Adds slices to ``Parameters`` that handle only whole tensors, by host copies of those."""

    def __init__(
        self, model: Parameters, backend: Backend, specs: Mapping[str, TensorSpec]
    ) -> None:
        super().__init__(model)
        self.takes_slices = True
        self._backend = backend
        self._specs = specs

    @override
    def capture(self, arrays: Arrays) -> Callable[[], None]:
        whole = self._blank(arrays)
        self._model.capture(whole.arrays)()
        self._read_into(arrays, whole)
        return lambda: None

    @override
    def snapshot(self, arrays: Arrays, sums: Sums) -> tuple[Callable[[], None], Sums]:
        whole = self._blank(arrays)
        wait_for_copy, readable_sums = self._model.snapshot(whole.arrays, sums)
        wait_for_copy()
        self._read_into(arrays, whole)
        return lambda: None, readable_sums

    @override
    def stage(self, arrays: Arrays) -> Arrays:
        return arrays  # the other rows are known only at the time of the write

    @override
    def apply(self, staged: Arrays, *, mixing: float = 0.0) -> None:
        self._model.apply(self._completed(staged), mixing=mixing)

    @override
    def carry_over(self, staged: Arrays, origin: Arrays, share: float) -> bool:
        return self._model.carry_over(self._completed(staged), self._completed(origin), share)

    def _blank(self, names: Iterable[str]) -> HostTensors:
        return HostTensors(self._backend, (self._specs[name] for name in names))

    def _read_into(self, arrays: Arrays, whole: HostTensors) -> None:
        for name, array in arrays.items():
            array[...] = whole.view(self._specs[name])

    def _completed(self, arrays: Arrays) -> Arrays:
        """Stage whole tensors that hold ``arrays``, and the model's values in their other rows."""
        whole = self._blank(arrays)
        self._model.capture(whole.arrays)()
        for name, array in arrays.items():
            whole.view(self._specs[name])[...] = array
        return self._model.stage(whole.arrays)
