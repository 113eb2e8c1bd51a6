"""Which tensors payloads hold, and that they survive the way there and back."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from tests.backend.arrays import put
from tests.core.algorithm.tensors import blank, encoded, value_of

from gradientmail.arithmetic.operations import convert, subtract
from gradientmail.backend.base import Backend
from gradientmail.core.algorithm.precision import (
    delta_specs,
    outer_specs,
    update_specs,
)
from gradientmail.utils.schema import TensorSpec

SPECS = (
    TensorSpec("bias", "F32", ()),
    TensorSpec("empty", "BF16", (0, 4)),
    TensorSpec("w", "BF16", (3, 25)),
)
DTYPES = (None, "F32", "F16", "BF16", "F8_E4M3", "F4")


@pytest.mark.parametrize("dtype", ["F32", "F16", "BF16"])
def test_plain_formats_keep_shapes(dtype: str) -> None:
    expected = tuple(TensorSpec(spec.name, dtype, spec.shape) for spec in SPECS)
    assert delta_specs(SPECS, dtype) == expected


def test_without_a_format_each_parameter_keeps_its_own_dtype() -> None:
    assert delta_specs(SPECS, None) == SPECS


def test_quantized_formats_carry_scales() -> None:
    assert delta_specs(SPECS, "F8_E4M3") == (
        TensorSpec("bias", "F8_E4M3", ()),
        TensorSpec("bias.scale", "F32", ()),
        TensorSpec("empty", "F8_E4M3", (0, 4)),
        TensorSpec("empty.scale", "F32", ()),
        TensorSpec("w", "F8_E4M3", (3, 25)),
        TensorSpec("w.scale", "F32", ()),
    )
    assert delta_specs(SPECS, "F4") == (
        TensorSpec("bias", "F4", (32,)),
        TensorSpec("bias.scale", "F8_E8M0", (1,)),
        TensorSpec("empty", "F4", (0,)),
        TensorSpec("empty.scale", "F8_E8M0", (0,)),
        TensorSpec("w", "F4", (96,)),
        TensorSpec("w.scale", "F8_E8M0", (3,)),
    )


def test_commits_carry_an_update_only_when_asked() -> None:
    assert update_specs(SPECS, None) == ()
    for dtype in DTYPES[1:]:
        assert update_specs(SPECS, dtype) == delta_specs(SPECS, dtype)


def test_a_master_is_stored_only_where_theta_is_rounded() -> None:
    assert outer_specs(SPECS[::2], commit_dtype=None) == (
        TensorSpec("momentum.bias", "F32", ()),
        TensorSpec("momentum.w", "F32", (3, 25)),
        TensorSpec("master.w", "F32", (3, 25)),
    )
    for dtype in DTYPES[1:]:
        assert outer_specs(SPECS[:1], commit_dtype=dtype) == (
            TensorSpec("momentum.bias", "F32", ()),
            TensorSpec("master.bias", "F32", ()),
        )


@pytest.mark.parametrize("dtype", ["F8_E4M3", "F4"])
def test_a_parameter_named_like_the_scales_of_another_is_an_error(dtype: str) -> None:
    specs = [TensorSpec("x", "F32", (2,)), TensorSpec("x.scale", "F32", (2,))]
    with pytest.raises(ValueError, match=r"'x\.scale'"):
        delta_specs(specs, dtype)
    with pytest.raises(ValueError, match=r"'x\.scale'"):
        update_specs(specs, dtype)
    assert len(delta_specs(specs, "F16")) == 2


@given(
    st.lists(st.floats(-60000.0, 60000.0, width=32), max_size=70),
    st.sampled_from(DTYPES),
    st.sampled_from(["F32", "BF16", "F16"]),
)
@pytest.mark.one_case
def test_values_survive_encoding_and_decoding(
    backend: Backend, values: list[float], dtype: str | None, own: str
) -> None:
    spec = TensorSpec("x", own, (len(values),))
    x = torch.tensor(values, dtype=torch.float32)

    def there_and_back(x: torch.Tensor) -> torch.Tensor:
        payload = blank(backend, delta_specs([spec], dtype))
        stored = encoded(payload, [spec], dtype)["x"]
        convert(backend.device, put(backend, x).stored, stored)
        return value_of(backend, [(1.0, stored)], spec.shape).tensor()

    found = there_and_back(x)
    assert found.shape == x.shape
    format_ = dtype or own
    most = float(x.abs().max()) if values else 0.0
    bound = {"F32": 0.0, "F16": 2**-11, "BF16": 2**-8, "F8_E4M3": 2**-4, "F4": 0.25}[format_]
    least = 2**-25 if format_ == "F16" else 1e-8  # half of the smallest that F16 has
    assert ((found.double() - x.double()).abs() <= bound * most + least).all()
    assert torch.equal(there_and_back(found), found)


@pytest.mark.parametrize("dtype", DTYPES)
def test_encoding_a_difference_equals_subtracting_and_then_encoding(
    backend: Backend, dtype: str | None
) -> None:
    rng = torch.Generator().manual_seed(3)
    left = {spec.name: torch.randn(spec.shape, generator=rng) for spec in SPECS}
    right = {
        spec.name: torch.randn(spec.shape, generator=rng).to(
            torch.bfloat16 if spec.dtype == "BF16" else torch.float32
        )
        for spec in SPECS
    }
    payload, expected = (blank(backend, delta_specs(SPECS, dtype)) for _ in range(2))
    x, y, exact = (
        {name: put(backend, tensor).stored for name, tensor in tensors.items()}
        for tensors in (left, right, {n: x - right[n].float() for n, x in left.items()})
    )
    for name, out in encoded(payload, SPECS, dtype).items():
        subtract(backend.device, x[name], y[name], out)
    for name, out in encoded(expected, SPECS, dtype).items():
        convert(backend.device, exact[name], out)
    assert all(payload[name].bytes() == array.bytes() for name, array in expected.items())
