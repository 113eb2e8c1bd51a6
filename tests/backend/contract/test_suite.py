"""The contract suite of backends finds what is wrong with backends that break one promise each.

Its tables are held against the definitions of the formats in exact fractions.
"""

import inspect
import itertools
import math
import struct
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from fractions import Fraction
from typing import Any

import ml_dtypes
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.backend.contract.parameters import Tensors
from tests.backend.contract.suite import BackendContract
from tests.backend.contract.values import Floats, decoded, encoded, rounded

from gradientmail.arithmetic.numpy.host import Host
from gradientmail.backend.base import Array, Backend, Parameters
from gradientmail.backend.numpy.backend import NumpyBackend
from gradientmail.backend.numpy.model import NumpyParameters

E2M1 = [Fraction(x) for x in ("0", "1/2", "1", "3/2", "2", "3", "4", "6")]
E4M3 = [Fraction(m, 8) / 64 for m in range(8)] + [
    Fraction(8 + m, 8) * Fraction(2) ** (e - 7) for e in range(1, 16) for m in range(8)
][:-1]
finite = st.floats(width=32, allow_nan=False, allow_infinity=False)


def nearest_even(x: Fraction, grid: Sequence[Fraction]) -> int:
    """The index of the value of ``grid`` nearest to ``x``, the even one of two equally near."""
    above = min(bisect_left(grid, x), len(grid) - 1)
    below = max(above - 1, 0)
    return min((below, above), key=lambda code: (abs(grid[code] - x), code % 2))


def exponent(values: Sequence[float], below: int) -> int:
    """As SPEC has it: read from the bits of the largest magnitude."""
    largest = max(map(abs, values), default=0.0)
    if not largest:
        return 0
    field = struct.unpack("<I", struct.pack("<f", largest))[0] >> 23
    return min(max(field - 127 - below, -126), 127)


def f4_by_definition(values: Sequence[float]) -> tuple[bytes, bytes]:
    padded = [*values, *[0.0] * (-len(values) % 32)]
    codes: list[int] = []
    scales: list[int] = []
    for start in range(0, len(padded), 32):
        block = padded[start : start + 32]
        k = exponent(block, 2)
        scales.append(k + 127)
        for x in block:
            magnitude = min(abs(Fraction(x)) / Fraction(2) ** k, Fraction(6))
            codes.append(nearest_even(magnitude, E2M1) + (8 if x < 0 else 0))
    packed = [low | high << 4 for low, high in zip(codes[::2], codes[1::2], strict=True)]
    return bytes(packed), bytes(scales)


def e4m3_by_definition(values: Sequence[float]) -> tuple[bytes, bytes]:
    k = exponent(values, 7)
    codes = [
        nearest_even(abs(Fraction(x)) / Fraction(2) ** k, E4M3)
        + (128 if math.copysign(1.0, x) < 0 else 0)
        for x in values
    ]
    return bytes(codes), struct.pack("<f", 2.0**k)


@given(st.lists(finite, max_size=70) | st.lists(st.floats(-8.0, 8.0, width=16), max_size=70))
def test_tables_of_f4_are_its_definition(values: list[float]) -> None:
    assert encoded(np.array(values, np.float32), "F4") == f4_by_definition(values)


@given(st.lists(finite, max_size=30) | st.lists(st.floats(-256, 256, width=16), max_size=30))
def test_tables_of_e4m3_are_its_definition(values: list[float]) -> None:
    assert encoded(np.array(values, np.float32), "F8_E4M3") == e4m3_by_definition(values)


@given(st.lists(finite, max_size=30), st.sampled_from(["F16", "BF16"]))
def test_tables_of_half_formats_are_what_the_packages_say(values: list[float], dtype: str) -> None:
    x = np.array(values, np.float32)
    with np.errstate(over="ignore"):
        half = x.astype(np.float16 if dtype == "F16" else ml_dtypes.bfloat16)
    assert encoded(x, dtype)[0] == half.tobytes()
    assert rounded(x.astype(np.float64), dtype).tobytes() == half.astype(np.float32).tobytes()
    if np.isfinite(half.astype(np.float32)).all():
        back = decoded(half.tobytes(), dtype, b"", x.shape)
        assert back.tobytes() == half.astype(np.float32).tobytes()


def computing_with(**methods) -> type[NumpyBackend]:
    """Return a backend on the host, in which these methods of the device are replaced."""
    return type("Broken", (NumpyBackend,), {"device": type("Broken", (Host,), methods)()})


def rounds_f4_ties(self, values):
    return Host.encode_f4(self, np.nextafter(values, values * np.float32(2)))


def swaps_nibbles(self, values):
    data, scales = Host.encode_f4(self, values)
    return data << 4 | data >> 4, scales


def scales_zeros_by_nothing(self, values):
    data, scales = Host.encode_f4(self, values)
    return data, scales if values.any() else np.ones_like(scales)


def loses_sign_of_zero(self, values, scale):
    return Host.encode_f8(self, values + np.float32(0.0), scale)


def flushes_subnormals(self, values):
    return Host.encode_f4(self, np.where(np.abs(values) < 2.0**-126, np.float32(0), values))


def decodes_minus_zero(self, data, scales):
    return Host.decode_f4(self, data, scales) + np.float32(0.0)


def believes_any_scale(self, data, scales):
    return np.nan_to_num(Host.decode_f4(self, data, scales))


def reads_in_half(self, buffer, dtype):
    array = Host.put(self, buffer, dtype)
    return array.astype(np.float16) if dtype == "F32" else array


def overlooks_nan(self, array):
    return np.nan_to_num(array)


def warns(self, work, size, **_):
    return work(self)


class CopiesBuffers(NumpyBackend):
    def array(self, buffer: memoryview, dtype: str, shape: tuple[int, ...]) -> Array:
        return super().array(buffer, dtype, shape).copy()


class WithParameters(NumpyBackend):
    kind: type[NumpyParameters]

    def bind(self, model: object) -> NumpyParameters:
        return self.kind(model)


class LateParameters(NumpyParameters):
    def capture(self, arrays: Mapping[str, Array]) -> Callable[[], None]:
        late = super().capture

        def wait() -> None:
            late(arrays)

        return wait


class CapturesLate(WithParameters):
    kind = LateParameters


class RebindingParameters(NumpyParameters):
    def apply(self, staged: Mapping[str, Array], *, mixing: float = 0.0) -> None:
        super().apply(staged, mixing=mixing)
        if not mixing:
            model: Any = self._model
            model.update(staged)


class KeepsTheCallersBuffers(WithParameters):
    kind = RebindingParameters


class UnmixedParameters(NumpyParameters):
    def apply(self, staged: Mapping[str, Array], *, mixing: float = 0.0) -> None:
        super().apply(staged)


class IgnoresMixing(WithParameters):
    kind = UnmixedParameters


class HastyParameters(NumpyParameters):
    def not_finite(self) -> list[str]:
        return [name for name in super().not_finite() if self._array(name).dtype == np.float32]


class LooksAtFp32Alone(WithParameters):
    kind = HastyParameters


class UnsortedParameters(NumpyParameters):
    def __init__(self, model: object) -> None:
        super().__init__(model)
        self.schema = self.schema[::-1]


class SortsBackwards(WithParameters):
    kind = UnsortedParameters


BROKEN: dict[type[NumpyBackend], str] = {
    computing_with(encode_f4=rounds_f4_ties): "f4_rounds_every_tie",
    computing_with(encode_f4=swaps_nibbles): "every_byte",
    computing_with(encode_f4=scales_zeros_by_nothing): "every_byte",
    computing_with(encode_f8=loses_sign_of_zero): "every_byte",
    computing_with(encode_f4=flushes_subnormals): "every_byte",
    computing_with(decode_f4=decodes_minus_zero): "f4_decodes_every_byte",
    computing_with(decode_f4=believes_any_scale): "scale_that_is_no_number",
    computing_with(put=reads_in_half): "sum_and_difference",
    computing_with(to_numpy=overlooks_nan): "squares_show",
    computing_with(run=warns): "difference_that_is_not_finite",
    CopiesBuffers: "views_of_their_buffer",
    CapturesLate: "of_that_moment",
    KeepsTheCallersBuffers: "callers_again",
    IgnoresMixing: "apply_mixes",
    LooksAtFp32Alone: "not_finite_names",
    SortsBackwards: "schema",
}
"""Each with a part of the name of the test that finds it."""


def contract_of(backend: type[Backend]) -> BackendContract:
    class Contract(BackendContract):
        def make_backend(self) -> Backend:
            return backend()

        def make_model(self, tensors: Tensors) -> Any:
            kinds = {"F32": np.float32, "F16": np.float16, "BF16": ml_dtypes.bfloat16}
            return {name: values.astype(kinds[d]) for name, (d, values) in tensors.items()}

        def read_model(self, model: Any) -> Mapping[str, Floats]:
            return {name: array.astype(np.float32) for name, array in model.items()}

    return Contract()


def cases(test: Any) -> Iterator[dict[str, Any]]:
    """The arguments of each run of a parametrized test."""
    marks = [m.args for m in getattr(test, "pytestmark", []) if m.name == "parametrize"]
    for values in itertools.product(*(choices for _, choices in marks)):
        arguments: dict[str, Any] = {}
        for (names, _), value in zip(marks, values, strict=True):
            several = isinstance(names, tuple)
            arguments.update(zip(names, value, strict=True) if several else {names: value})
        yield arguments


def fails(backend: type[Backend], part: str) -> bool:
    """Whether a test with this part of a name finds fault with the backend."""
    suite = contract_of(backend)
    tests = [test for name, test in inspect.getmembers(suite, inspect.ismethod) if part in name]
    assert tests, part
    for test in tests:
        for arguments in cases(test):
            try:
                test(**arguments)
            except (Exception, pytest.fail.Exception):
                return True
    return False


@pytest.mark.parametrize(
    ("broken", "part"), BROKEN.items(), ids=lambda x: getattr(x, "__name__", x)
)
@pytest.mark.one_case
def test_the_suite_fails_a_broken_backend(broken: type[Backend], part: str) -> None:
    assert fails(broken, part)


def test_a_correct_backend_passes_the_tests_that_fail_the_broken_ones() -> None:
    for part in ("f4_decodes", "no_number", "opposites", "outside", "moment", "mixes", "schema"):
        assert not fails(NumpyBackend, part), part


def test_parameters_are_abstract() -> None:
    """Both halves of a backend are interfaces; a contract without a backend is none."""
    for kind in (Backend, Parameters, BackendContract):
        assert inspect.isabstract(kind)
