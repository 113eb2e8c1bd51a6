"""The merge against the formulas of its docstring, written down again in float64."""

import itertools
import math
from collections.abc import Sequence

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from tests.backend.arrays import assert_near, put
from tests.core.algorithm.tensors import arrays as arrays_of
from tests.core.algorithm.tensors import blank as blank_payload
from tests.core.algorithm.tensors import encoded, merge_of, value_of

from gradientmail.arithmetic.operations import Combination, convert
from gradientmail.backend.base import Backend
from gradientmail.core.algorithm.merge import contribution_weight
from gradientmail.core.algorithm.merge_rules import Rda, WeightedMean
from gradientmail.core.algorithm.precision import delta_specs
from gradientmail.core.algorithm.tensor_deltas import NOISE
from gradientmail.utils.pool import PIECE
from gradientmail.utils.schema import TensorSpec

pytestmark = pytest.mark.each_value

type Arrays = dict[str, torch.Tensor]

DTYPES = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}
SHAPES = {"a.weight": (7, 13), "b.bias": (), "embed.weight": (5, 8), "none": (0, 3)}
MERGES = {"rda": Rda(), "mean": WeightedMean()}
every_merge = pytest.mark.parametrize("merge", MERGES.values(), ids=MERGES)
counts = pytest.mark.parametrize("count", range(1, 10))


def specs_of(arrays: Arrays) -> list[TensorSpec]:
    names = {kind: name for name, kind in DTYPES.items()}
    return [TensorSpec(name, names[x.dtype], tuple(x.shape)) for name, x in arrays.items()]


def combined(backend: Backend, delta: Combination, shape: tuple[int, ...]) -> torch.Tensor:
    """The value of a combination."""
    return value_of(backend, delta, shape).tensor()


def merged(backend, merge, contributions, weights, averaged=()) -> tuple[float | None, Arrays]:
    """The cosine, and the merged deltas as fp32 tensors. The contributions must not change."""
    specs = specs_of(contributions[0])
    placed = [
        {name: put(backend, x) for name, x in contribution.items()}
        for contribution in contributions
    ]
    deltas = zip(map(arrays_of, placed), weights, strict=True)
    tensors, cosine = merge_of(backend, merge, specs, deltas, averaged)
    for before, after in zip(contributions, placed, strict=True):
        assert all(torch.equal(x, after[name].tensor()) for name, x in before.items())
    return cosine, {s.name: combined(backend, tensors[s.name], s.shape) for s in specs}


def phi(x: torch.Tensor) -> torch.Tensor:
    return x / max(float(x.norm()), 1e-12)


def expected_delta(
    merge: Rda | WeightedMean, name: str, xs: Sequence[torch.Tensor], weights: Sequence[float]
) -> torch.Tensor:
    vs = [x.double() for x in xs]
    total = math.fsum(weights)
    zero = torch.zeros_like(vs[0])
    # One element has no direction: that of the heavier learner would be all there is.
    if isinstance(merge, WeightedMean) or merge.direct_pattern in name or zero.numel() == 1:
        return sum((v * (w / total) for v, w in zip(vs, weights, strict=True)), zero)
    radius = math.fsum(float(v.norm()) * (w / total) for v, w in zip(vs, weights, strict=True))
    s = sum((phi(v) * (w / total) for v, w in zip(vs, weights, strict=True)), zero)
    return radius * phi(s)


def expected_cosine(contributions: Sequence[Arrays]) -> float | None:
    whole = [torch.cat([x.double().flatten() for x in arrays.values()]) for arrays in contributions]
    units = [v / v.norm() if v.norm() else v for v in whole]
    pairs = [float(u @ v) for u, v in itertools.combinations(units, 2)]
    return sum(pairs) / len(pairs) if pairs else None


def check(
    backend: Backend,
    merge: Rda | WeightedMean,
    contributions: list[Arrays],
    weights: list[float],
) -> None:
    cosine, found = merged(backend, merge, contributions, weights)
    for name, delta in found.items():
        expected = expected_delta(merge, name, [a[name] for a in contributions], weights)
        assert delta.isfinite().all(), name
        if expected.numel():
            bound = 1e-6 * float(expected.abs().max()) + 4e-45 * len(weights)
            assert float((delta.double() - expected).abs().max()) <= bound, name
    expected_cos = expected_cosine(contributions)
    if expected_cos is None:
        assert cosine is None
    else:
        assert cosine == pytest.approx(expected_cos, abs=1e-6)


def random_contributions(
    seed: int, count: int, dtype: str, scales: Sequence[float]
) -> tuple[list[Arrays], list[float]]:
    print(f"seed {seed}")
    rng = torch.Generator().manual_seed(seed)
    contributions = []
    for index in range(count):
        scale = scales[index % len(scales)]
        drawn = {n: torch.randn(s, generator=rng).clamp(-3, 3) for n, s in SHAPES.items()}
        contributions.append({n: (x * scale).to(DTYPES[dtype]) for n, x in drawn.items()})
    weights = (torch.rand(count, generator=rng).double() * 4.0 + 0.1).tolist()
    return contributions, weights


@counts
@every_merge
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.one_case
def test_the_merge_agrees_with_the_formulas(
    backend: Backend, merge: Rda | WeightedMean, count: int, dtype: str
) -> None:
    for seed in range(3):
        check(backend, merge, *random_contributions(seed, count, dtype, [1e-3, 1e-2]))


@counts
@every_merge
@pytest.mark.parametrize(
    "scales",
    [[1e25], [1e-25], [5e36], [1e-37], [1e25, 1e-25], [3e36, 1e-37, 1.0]],
    ids=lambda s: "/".join(f"{x:g}" for x in s),
)
def test_extreme_values_stay_finite_and_right(
    backend: Backend, merge: Rda | WeightedMean, count: int, scales: list[float]
) -> None:
    check(backend, merge, *random_contributions(7, count, "F32", scales))


@counts
@every_merge
@pytest.mark.parametrize("weights", [[3.0], [0.3, 0.7], [1.0, 1e-9, 1e9]], ids=len)
def test_the_largest_values_do_not_overflow(
    backend: Backend, merge: Rda | WeightedMean, count: int, weights: list[float]
) -> None:
    largest = torch.finfo(torch.float32).max
    given_weights = [weights[index % len(weights)] for index in range(count)]
    _, found = merged(backend, merge, [{"x": torch.full((40,), largest)}] * count, given_weights)
    assert_near(found["x"], torch.full((40,), largest), rtol=2e-6, atol=0.0)


def test_the_largest_values_do_not_overflow_in_the_sums_either(backend: Backend) -> None:
    """Weights that sum to just under a power of two, where rounding could lift a sum over it."""
    largest = torch.finfo(torch.float32).max
    for seed in range(30):
        drawn = torch.rand(7, generator=torch.Generator().manual_seed(seed)).double() + 0.1
        weights = (drawn / drawn.sum() * (1.0 - 1e-12)).tolist()
        _, found = merged(backend, WeightedMean(), [{"x": torch.full((3,), largest)}] * 7, weights)
        assert_near(found["x"], torch.full((3,), largest), rtol=2e-6, atol=0.0)


@every_merge
@pytest.mark.parametrize("weight", [1e-30, 1.0, 3e7, 1e30])
@counts
def test_only_ratios_of_weights_count(
    backend: Backend, merge: Rda | WeightedMean, weight: float, count: int
) -> None:
    contributions, weights = random_contributions(3, count, "F32", [1.0])
    check(backend, merge, contributions, [w * weight for w in weights])


@every_merge
def test_weights_may_differ_greatly_in_size(backend: Backend, merge: Rda | WeightedMean) -> None:
    contributions, _ = random_contributions(4, 4, "F32", [1.0])
    check(backend, merge, contributions, [1.0, 1e30, 1e-30, 2e30])


@counts
@every_merge
def test_equal_contributions_merge_to_the_same_value(
    backend: Backend, merge: Rda | WeightedMean, count: int
) -> None:
    contributions, weights = random_contributions(5, 1, "F32", [1.0])
    cosine, found = merged(backend, merge, contributions * count, weights * count)
    for name, delta in found.items():
        assert_near(delta, contributions[0][name], rtol=5e-7, atol=0.0)
    assert cosine == (None if count == 1 else pytest.approx(1.0, abs=1e-6))


@every_merge
def test_one_contribution_comes_back_bit_for_bit(
    backend: Backend, merge: Rda | WeightedMean
) -> None:
    for seed in range(20):
        (arrays,), weights = random_contributions(seed, 1, "F32", [10.0 ** (seed - 10)])
        _, found = merged(backend, merge, [arrays], weights)
        for name, delta in found.items():
            assert torch.equal(delta, arrays[name])


@pytest.mark.parametrize("count", [2, 4, 6, 8])
@pytest.mark.parametrize("factor", [1.0, 2.0, 3.0, 1e-3])
@pytest.mark.parametrize("scale", [1.0, 1e25, 1e-8])
def test_opposite_directions_cancel_to_exactly_zero(
    backend: Backend, count: int, factor: float, scale: float
) -> None:
    """Whatever their lengths: RDA averages directions, and these have none in common."""
    forward, _ = random_contributions(9, 1, "F32", [scale])
    other = {name: x * -factor for name, x in forward[0].items()}
    _, found = merged(
        backend, Rda(direct_pattern="no such"), [forward[0], other] * (count // 2), [2.5] * count
    )
    for name, delta in found.items():
        assert torch.equal(delta, torch.zeros_like(delta)) or SHAPES[name] == ()


@pytest.mark.parametrize("count", [2, 4, 6, 8])
def test_the_mean_of_exact_opposites_is_zero(backend: Backend, count: int) -> None:
    forward, _ = random_contributions(9, 1, "F32", [1.0])
    other = {name: -x for name, x in forward[0].items()}
    _, found = merged(backend, WeightedMean(), [forward[0], other] * (count // 2), [0.3] * count)
    for delta in found.values():
        assert torch.equal(delta, torch.zeros_like(delta))


@pytest.mark.parametrize("turns", [3, 5, 6])
def test_directions_around_a_circle_cancel(backend: Backend, turns: int) -> None:
    """Lengths differ, the directions 2π/n apart sum to nothing but rounding."""
    rng = torch.Generator().manual_seed(11)
    x, y = torch.linalg.qr(torch.randn(300, 2, generator=rng).double())[0].t()
    contributions = []
    for turn in range(turns):
        angle = 2 * math.pi * turn / turns
        vector = (1.0 + turn) * (math.cos(angle) * x + math.sin(angle) * y)
        contributions.append({"w": vector.float()})
    cosine, found = merged(backend, Rda(), contributions, [1.0] * turns)
    assert torch.equal(found["w"], torch.zeros(300))
    assert cosine == pytest.approx(-1.0 / (turns - 1), abs=1e-6)


@pytest.mark.parametrize("angle", [1e-1, 1e-2, 1e-3, 1e-4, 1e-5])
@pytest.mark.parametrize("count", [2, 3])
def test_nearly_opposite_directions_keep_full_length(
    backend: Backend, angle: float, count: int
) -> None:
    """What is left of them, far above rounding, is a direction, and the merge follows it."""
    rng = torch.Generator().manual_seed(13)
    x, y = torch.linalg.qr(torch.randn(500, 2, generator=rng).double())[0].t()
    first = x.float()
    other = (-math.cos(angle) * x + math.sin(angle) * y).float()
    contributions = [{"w": first}, {"w": other}, {"w": torch.zeros(500)}][:count]
    _, found = merged(backend, Rda(), contributions, [1.0] * count)
    assert float(found["w"].double().norm()) == pytest.approx(2.0 / count, rel=1e-6)
    # What is left points along y, turned by half the angle. Its error is fp32's, over the angle.
    along = 2.0 / count * math.cos(angle / 2)
    assert float(found["w"].double() @ y) == pytest.approx(along, rel=1e-6 / angle)


@pytest.mark.parametrize("count", [2, 3, 5])
def test_a_remainder_within_the_rounding_error_counts_as_zero(backend: Backend, count: int) -> None:
    rng = torch.Generator().manual_seed(17)
    x = torch.randn(400, generator=rng)
    nudged = -x * (1.0 + 0.5 * NOISE * torch.sign(torch.randn(400, generator=rng)))
    zeros = [{"w": torch.zeros(400)}] * (count - 2)
    _, found = merged(backend, Rda(), [{"w": x}, {"w": nudged}, *zeros], [1.0] * count)
    assert torch.equal(found["w"], torch.zeros(400))


@counts
@every_merge
@pytest.mark.one_case
def test_zero_contributions_count_with_their_weight(
    backend: Backend, merge: Rda | WeightedMean, count: int
) -> None:
    contributions, weights = random_contributions(19, count, "F32", [1.0])
    zero = {name: torch.zeros_like(x) for name, x in contributions[0].items()}
    for place in {0, count // 2, count}:
        with_zero = [*contributions[:place], zero, *contributions[place:]]
        check(backend, merge, with_zero, [*weights[:place], 1.7, *weights[place:]])


@counts
@every_merge
def test_zero_contributions_merge_to_zero(
    backend: Backend, merge: Rda | WeightedMean, count: int
) -> None:
    zero = {name: torch.zeros(shape) for name, shape in SHAPES.items()}
    cosine, found = merged(backend, merge, [zero] * count, [1.0] * count)
    for delta in found.values():
        assert torch.equal(delta, torch.zeros_like(delta))
    assert cosine == (None if count == 1 else 0.0)


@counts
@every_merge
def test_order_changes_the_last_bits_at_most(
    backend: Backend, merge: Rda | WeightedMean, count: int
) -> None:
    contributions, weights = random_contributions(23, count, "F32", [1.0, 10.0])
    cosine, found = merged(backend, merge, contributions, weights)
    turned, back = merged(backend, merge, contributions[::-1], weights[::-1])
    for name, delta in found.items():
        scale = float(delta.abs().max()) if delta.numel() else 0.0
        assert_near(back[name], delta, rtol=0.0, atol=1e-6 * scale)
    assert turned == (None if count == 1 else pytest.approx(cosine, abs=1e-6))


@every_merge
def test_same_order_gives_the_same_bytes(backend: Backend, merge: Rda | WeightedMean) -> None:
    for count in (1, 2, 3, 6):
        runs = [
            merged(backend, merge, *random_contributions(29, count, "F32", [1.0])) for _ in range(2)
        ]
        assert runs[0][0] == runs[1][0]
        for name, delta in runs[0][1].items():
            assert torch.equal(delta, runs[1][1][name])


@given(
    st.lists(
        st.tuples(
            st.lists(st.floats(-(2.0**120), 2.0**120, width=32), min_size=3, max_size=3),
            st.floats(1e-3, 1e12),
        ),
        min_size=1,
        max_size=7,
    )
)
@pytest.mark.one_case
def test_no_finite_input_gives_nan_or_infinity(
    backend: Backend, drawn: list[tuple[list[float], float]]
) -> None:
    contributions = [{"w": torch.tensor(values)} for values, _ in drawn]
    weights = [weight for _, weight in drawn]
    for merge in MERGES.values():
        cosine, found = merged(backend, merge, contributions, weights)
        assert found["w"].isfinite().all()
        total = sum(weights)
        most = sum(
            float(a["w"].double().norm()) * (w / total)
            for a, w in zip(contributions, weights, strict=True)
        )
        assert float(found["w"].double().norm()) <= most * (1 + 1e-5) + 1e-43
        assert cosine is None or -1.0 <= cosine <= 1.0


def test_direct_pattern_is_found_in_the_lowercased_name(backend: Backend) -> None:
    contributions, weights = random_contributions(47, 3, "F32", [1.0, 30.0])
    named = [{"Tok_EMBED.w": a["a.weight"], "other": a["a.weight"]} for a in contributions]
    _, found = merged(backend, Rda("embed"), named, weights)
    vectors = [a["a.weight"] for a in contributions]
    mean = expected_delta(WeightedMean(), "x", vectors, weights)
    rda = expected_delta(Rda(), "x", vectors, weights)
    assert_near(found["Tok_EMBED.w"].double(), mean, rtol=1e-5, atol=1e-6)
    assert_near(found["other"].double(), rda, rtol=1e-5, atol=1e-6)
    assert float((mean - rda).abs().max()) > 1e-2


def test_weight_is_tokens_squared_over_steps() -> None:
    assert contribution_weight(160, 10) == 2560.0
    assert contribution_weight(3, 7) == 9 / 7
    assert contribution_weight(2**62, 3) == 2**124 / 3
    assert contribution_weight(0, 0) == 0.0
    assert contribution_weight(-5, 3) == contribution_weight(5, -3) == 0.0


@counts
def test_variances_that_all_fall_to_zero_do_not_become_negative(
    backend: Backend, count: int
) -> None:
    name = "norm.running_var"
    variances = torch.linspace(800, 1000, 512)
    weights = [3.0 + 4 * learner for learner in range(count)]
    _, found = merged(backend, Rda(), [{name: variances}] * count, weights, {name})
    left = variances - found[name]
    assert 0 <= left.min() <= left.max() <= (0 if count == 1 else 3e-3)


@pytest.mark.parametrize("dtype", [None, "F4", "F8_E4M3"])
@pytest.mark.one_case
def test_large_tensors_are_merged_by_pieces_as_the_formulas_say(backend, dtype) -> None:
    specs = [TensorSpec("w", "F32", (PIECE + 45,))]
    draw = torch.Generator().manual_seed(0)
    deltas = []
    decoded = []
    for weight in (1.0, 2.0, 4.0):
        payload = blank_payload(backend, delta_specs(specs, dtype))
        x = put(backend, torch.randn(specs[0].shape, generator=draw) * weight + 1)
        convert(backend.device, x.stored, encoded(payload, specs, dtype)["w"])
        deltas.append((encoded(payload, specs, dtype), weight))
        whole = deltas[-1][0]["w"]
        decoded.append(combined(backend, [(1.0, whole)], specs[0].shape))
    tensors, cosine = merge_of(backend, Rda(), specs, deltas)
    expected = expected_delta(Rda(), "w", decoded, [1.0, 2.0, 4.0])
    assert_near(
        combined(backend, tensors["w"], specs[0].shape).double(), expected, rtol=0, atol=1e-5
    )
    assert cosine == pytest.approx(expected_cosine([{"w": x} for x in decoded]), abs=1e-6)
