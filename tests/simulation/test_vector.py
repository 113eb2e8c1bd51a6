"""The simulator's own model and codecs: every format bit by bit."""

import math
from collections.abc import Callable

import numpy as np
import pytest
from tests.backend.contract.formats import INPUTS, ties
from tests.backend.contract.values import LARGEST, Floats, around, decoded, encoded
from tests.simulator.vector import Vector, VectorBackend
from tests.simulator.vector_formats import numbers_of, write_numbers

from gradientmail.arithmetic.stored import Stored

SMALL = {name: values for name, values in INPUTS.items() if values().size <= 500}
PLAIN = ("F32", "F16", "BF16")


def check(values: Floats, dtype: str) -> None:
    """Encode and decode ``values``, and compare every byte with the contract's tables."""
    data, scale = encoded(values, dtype)
    tensor = Stored(dtype, values.size, *(memoryview(bytearray(len(x))) for x in (data, scale)))
    write_numbers(tensor, values.ravel().tolist())
    assert (bytes(tensor.data), bytes(tensor.scale)) == (data, scale)
    found = np.array(numbers_of(tensor), np.float32)
    if np.isfinite(found).all():
        assert found.tobytes() == decoded(data, dtype, scale, values.shape).tobytes()


@pytest.mark.parametrize("dtype", [*PLAIN, "F8_E4M3", "F4"])
@pytest.mark.parametrize("values", SMALL.values(), ids=SMALL)
def test_every_encoded_byte_agrees_with_the_tables(
    dtype: str, values: Callable[[], Floats]
) -> None:
    check(values(), dtype)


@pytest.mark.parametrize("k", [-126, 0, 119])
def test_ties_go_to_even(k: int) -> None:
    values = around([x * 2.0**k for x in ties("F8_E4M3")])
    near = values[np.abs(values).astype(np.float64) < 256.0 * 2.0**k]
    check(np.append(near, np.float32(128.0 * 2.0**k)), "F8_E4M3")
    values = around([x * 2.0**k for x in [*ties("F4"), 5.9, 6.5, 7.0, 7.9]])
    near = values[np.abs(values).astype(np.float64) < 8.0 * 2.0**k]
    check(near, "F4")


@pytest.mark.parametrize("dtype", ["F16", "BF16"])
def test_half_formats_round_to_even_and_to_infinity(dtype: str) -> None:
    values = around([x for x in ties(dtype)[::37] if x <= LARGEST])
    check(values[np.isfinite(values)], dtype)
    check(np.array([LARGEST, -LARGEST, 65519.0, 65520.0], np.float32), dtype)


@pytest.mark.parametrize("code", [127, 255])
def test_the_codes_for_nan_decode_to_nan(code: int) -> None:
    one = memoryview(np.float32(1).tobytes())
    first, second = numbers_of(Stored("F8_E4M3", 2, memoryview(bytes([code, 0x38])), one))
    assert (math.isnan(first), second) == (True, 1.0)
    assert np.isnan(numbers_of(Stored("F4", 2, memoryview(bytes(16)), memoryview(b"\xff")))).all()


def test_buffers_are_left_local_or_averaged() -> None:
    model = Vector(
        {"w": [1.0, 2.0], "mean": [3.0], "n": [1 / 3]}, dtypes={"n": "BF16"}, buffers=("mean",)
    )
    local = VectorBackend().bind(model)
    averaged = VectorBackend().bind(model)
    averaged.select(averaged.buffers)
    assert [(spec.name, spec.dtype) for spec in local.schema] == [("n", "BF16"), ("w", "F32")]
    assert local.averaged == frozenset()
    assert [spec.name for spec in averaged.schema] == ["mean", "n", "w"]
    assert averaged.averaged == {"mean"}
    assert model.numbers()["n"] == [0.333984375]
