"""Sums of large tensors, which PyTorch makes by rows in fp32 where that loses nothing."""

from collections.abc import Iterator

import pytest
import torch

from gradientmail.backend.torch.backend import TorchBackend
from gradientmail.utils.pool import PIECE, SMALL

BACKEND = TorchBackend()


def test_products_that_overflow_fp32_with_both_signs_are_summed_correctly() -> None:
    """In fp32, one piece is inf, and the next -inf."""
    first = PIECE
    second = 500_000
    x = torch.full((first + second,), 1e20)
    y = x.clone()
    y[first:] *= -1.0
    expected = float(x[0].double()) ** 2 * (first - second)
    assert BACKEND.dot(x, y) == pytest.approx(expected, rel=1e-9, abs=0.0)
    assert BACKEND.dot_squares(x, y)[0] == pytest.approx(expected, rel=1e-9, abs=0.0)


@pytest.mark.parametrize("count", [SMALL, SMALL + 5, 2**20])
def test_rows_are_as_exact_as_stated(count: int) -> None:
    draw = torch.Generator().manual_seed(count)
    x = torch.randn(count, generator=draw)
    y = torch.randn(count, generator=draw)
    square = float(y.double().square().sum())
    length = float(x.double().norm() * y.double().norm())
    dot = float(x.double() @ y.double())
    assert BACKEND.sum_of_squares(y) == pytest.approx(square, rel=1e-8, abs=0.0)
    assert BACKEND.dot_squares(x, y) == pytest.approx((dot, square), rel=1e-8, abs=1e-8 * length)


@pytest.mark.parametrize("value", [0.1, 1e-14, 1.8669323921203613])
def test_equal_values_round_one_way_by_less_than_the_stated_error(value: float) -> None:
    """The last one is the worst of some hundreds."""
    x = torch.full((2**20,), value)
    expected = float(x[0].double()) ** 2 * 2**20
    assert BACKEND.sum_of_squares(x) == pytest.approx(expected, rel=3e-7, abs=0.0)
    zero = torch.zeros_like(x)
    assert BACKEND.subtract_squares(x, zero, zero) == pytest.approx(expected, rel=3e-7, abs=0.0)


@pytest.fixture
def threads() -> Iterator[None]:
    before = torch.get_num_threads()
    yield
    torch.set_num_threads(before)


def everything(count: int, dtype: torch.dtype) -> tuple[list[float], list[torch.Tensor]]:
    """All passes that go by pieces, over the same numbers."""
    draw = torch.Generator().manual_seed(count)
    x, y, z = (torch.randn(count, generator=draw).to(dtype) for _ in range(3))
    outs = [torch.zeros(count) for _ in range(6)] + [torch.zeros(count, dtype=dtype)]
    numbers = [BACKEND.dot(x, y), *BACKEND.dot_squares(x, y), BACKEND.sum_of_squares(x)]
    numbers.append(BACKEND.subtract_squares(x, y, outs[0]))
    numbers.append(BACKEND.subtract_squares(x, y, outs[6]))
    BACKEND.add(x, y, outs[1])
    BACKEND.combine(((0.3, x), (0.7, y)), outs[2])
    BACKEND.accumulate(outs[3], x, keep=0.0, scale=0.3)
    BACKEND.accumulate(outs[3], y, keep=0.5, scale=0.7)
    numbers.append(
        BACKEND.nesterov(
            ((0.3, x), (0.7, y)),
            outs[3].clone(),
            z,
            beta=0.9,
            lr=0.7,
            new_momentum=outs[4],
            new_master=outs[5],
        )
    )
    BACKEND.clamp(outs[5], 0.5)
    for quantized, data, scale in formats(count):
        outs += [data, scale, torch.zeros(count), torch.zeros(count, dtype=dtype)]
        BACKEND.encode(x.float(), quantized, data, scale)
        BACKEND.decode(data, quantized, scale, outs[-2])
        numbers.append(
            BACKEND.encode_difference(x, y, quantized, data, scale, lambda: torch.zeros(count))
        )
        BACKEND.add_decoded(z, data, quantized, scale, outs[-1], lambda: torch.zeros(count))
    return [*numbers, BACKEND.is_finite(outs[4])], outs


def formats(count: int) -> list[tuple[str, torch.Tensor, torch.Tensor]]:
    """Quantized formats, with memory for so many elements and for their scales."""
    blocks = -(-count // 32)
    e2m1 = torch.zeros(16 * blocks, dtype=torch.uint8), torch.zeros(blocks, dtype=torch.uint8)
    e4m3 = torch.zeros(count).to(torch.float8_e4m3fn), torch.zeros(())
    return [("F4", *e2m1), ("F8_E4M3", *e4m3)]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("count", [1, SMALL - 1, SMALL + 5, PIECE + 300])
@pytest.mark.one_case
def test_the_bits_do_not_depend_on_the_number_of_threads(
    threads: None, count: int, dtype: torch.dtype
) -> None:
    """A run's nodes need not have as many."""
    torch.set_num_threads(1)
    numbers, outs = everything(count, dtype)
    torch.set_num_threads(2)
    others, other_outs = everything(count, dtype)
    assert numbers == others
    for out, other in zip(outs, other_outs, strict=True):
        assert torch.equal(out.view(-1).view(torch.uint8), other.view(-1).view(torch.uint8))


@pytest.mark.parametrize("count", [20_000, SMALL - 1, SMALL, 100_003, 131_071])
def test_sums_do_not_depend_on_the_number_of_threads(threads: None, count: int) -> None:
    """From 32,768 elements on PyTorch sums on several threads, in another order."""
    found = set()
    for number in (1, 2, 3):
        torch.set_num_threads(number)
        for seed in range(5):
            x, y = torch.randn(2, count, generator=torch.Generator().manual_seed(count + seed))
            found.add(BACKEND.dot_squares(x, y))
    assert len(found) == 5
