"""``Spectral`` against its formula, computed by a singular value decomposition."""

import numpy as np
import pytest
from tests.core.algorithm.tensors import merge_of, value_of

from gradientmail import DiLoCo, Rda, Spectral
from gradientmail.algorithm.merging.spectral import DAMPING, GROWTH, matrix_shape
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.stored import Stored
from gradientmail.backend import MlxBackend, NumpyBackend, TorchBackend
from gradientmail.utils.schema import TensorSpec

norm = np.linalg.norm


def merged(deltas, merge=Spectral, backend=NumpyBackend, averaged=()):
    backend = backend()
    shape = deltas[0].shape
    buffers = [memoryview(np.float32(delta).tobytes()) for delta in deltas]
    given = [({"w": Stored("F32", deltas[0].size, buffer)}, 1.0) for buffer in buffers]
    tensors, _ = merge_of(backend, merge(), [TensorSpec("w", "F32", shape)], given, averaged)
    return value_of(backend, tensors["w"], shape).tensor().numpy()


def skewed(count, rows=70, columns=90):
    draw = np.random.default_rng(0)
    mixing = draw.normal(size=(rows, rows)) / np.arange(1, rows + 1)
    return mixing @ draw.normal(size=(count, rows, columns))


def by_the_formula(block, bound):
    left, values, right = np.linalg.svd(np.float64(block), full_matrices=False)
    factors = 1 / np.sqrt(values**2 + DAMPING * norm(values) ** 2)
    factors *= norm(values) / norm(factors * values)
    square = (factors - bound) ** 2
    factors = (factors + bound - (square + 0.5) / np.sqrt(square + 1)) / 2
    limit = GROWTH * abs(block)
    return (left * (factors * values) @ right).clip(-limit, limit)


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("backend", [NumpyBackend, TorchBackend, MlxBackend])
def test_each_block_of_the_shorter_side_follows_the_formula(backend, count):
    deltas = skewed(count)
    expected = np.vstack([by_the_formula(x, count) for x in np.split(merged(deltas, Rda), [64])])
    assert norm(merged(deltas, backend=backend) - expected) < 1e-3 * norm(expected)
    assert norm(merged(deltas.swapaxes(1, 2), backend=backend).T - expected) < 1e-3 * norm(expected)


def test_a_large_matrix_follows_the_formula_in_all_pieces(monkeypatch):
    monkeypatch.setattr(Device, "chunk_size", 2**14)
    for rows, columns in ((200, 1000), (330, 335)):
        deltas = skewed(2, rows, columns)
        blocks = np.split(merged(deltas, Rda), range(64, rows, 64))
        expected = np.vstack([by_the_formula(block, 2) for block in blocks])
        assert norm(merged(deltas) - expected) < 1e-3 * norm(expected)
        assert norm(merged(deltas.swapaxes(1, 2)).T - expected) < 1e-3 * norm(expected)


@pytest.mark.parametrize(("count", "factor"), [(2, 2), (4, 4), (8, 8), (40, 11.3)])
def test_a_weak_direction_goes_no_further_than_the_sum_of_the_deltas(count, factor):
    found = merged([np.diag([1, 0.001])] * count)
    assert np.diag(found) == pytest.approx([1, 0.001 * factor], rel=0.04)


def test_the_size_of_the_deltas_does_not_matter():
    expected = merged(skewed(2))
    assert norm(merged(1e30 * skewed(2)) / 1e30 - expected) < 1e-5 * norm(expected)


def test_pytorch_computes_the_same():
    deltas = skewed(2, 90, 70)
    expected = merged(deltas)
    found = merged(deltas, backend=TorchBackend)
    assert norm(found - expected) < 1e-5 * norm(expected)


def test_weights_that_no_node_changed_stay_unchanged():
    deltas = skewed(3)
    deltas[:, 5] = deltas[:, 64:] = deltas[:, :, 7] = 0
    deltas *= np.random.default_rng(0).random(deltas[0].shape) < 0.5  # a pruned layer
    assert ((merged(deltas) == 0) == (deltas[0] == 0)).all()


def test_it_does_not_matter_whether_a_sum_cancels_exactly_or_nearly():
    """That depends on the order of the contributions, which ``verify`` does not know."""
    exactly = skewed(2)
    nearly = skewed(2)
    exactly[:, 3, 4] = 0
    nearly[:, 3, 4] = 1e-7
    assert norm(merged(exactly) - merged(nearly)) < 1e-5 * norm(merged(nearly))


def test_the_rounding_noise_of_a_low_rank_stays_small():
    draw = np.random.default_rng(0)
    exact = np.outer(draw.normal(size=64), draw.normal(size=200))
    assert norm(merged([np.float16(exact)] * 2) - merged([exact] * 2)) < 1e-3 * norm(exact)


@pytest.mark.parametrize(
    ("deltas", "averaged"),
    [(skewed(1), ()), (skewed(2), {"w"}), (skewed(2)[:, 0], ())],
    ids=["one node", "a buffer", "a vector"],
)
def test_tensors_that_are_not_flattened_get_the_plain_merge(deltas, averaged):
    assert (merged(deltas, averaged=averaged) == merged(deltas, Rda, averaged=averaged)).all()


def test_a_kernel_is_cut_at_its_output_channels_in_either_layout():
    assert matrix_shape((64, 32, 3, 3)) == (64, 288)
    assert matrix_shape((3, 3, 32, 64)) == (288, 64)
    assert matrix_shape(()) == (1, 1)


def test_the_rule_is_stored_as_a_kind_that_older_versions_refuse():
    row = DiLoCo(merge=Spectral()).to_json()
    assert row["merge"]["kind"] == "spectral"
    assert DiLoCo.from_json(row).merge == DiLoCo.auto().merge == Spectral() != DiLoCo().merge


@pytest.mark.parametrize("backend", [NumpyBackend, TorchBackend, MlxBackend])
def test_an_embeddings_row_gets_the_mean_norm_of_the_nodes_that_moved_it(backend, monkeypatch):
    monkeypatch.setattr(Device, "chunk_size", 2**8)
    deltas = np.random.default_rng(0).normal(size=(3, 200, 6))
    deltas[0, :100] = deltas[1, 50:100] = deltas[:, 190:] = 0
    deltas[2, 0] = -deltas[1, 0]
    result = merged(deltas, backend=backend)
    assert result[50:100] == pytest.approx(deltas[2, 50:100], rel=1e-5)
    for rows, movers in (slice(1, 50), deltas[1:]), (slice(100, 190), deltas):
        total = movers[:, rows].sum(0)
        lengths = norm(movers[:, rows], axis=2).mean(0) / norm(total, axis=1)
        assert result[rows] == pytest.approx(total * lengths[:, None], rel=1e-3, abs=1e-6)
    assert not result[0].any()
    assert not result[190:].any()


def test_rows_that_no_node_moves_make_no_table_sparse():
    deltas = skewed(2, 200, 6)
    padded = np.concatenate([deltas, np.zeros_like(deltas)], axis=1)
    assert merged(padded)[:200] == pytest.approx(merged(deltas), rel=1e-3, abs=1e-6)
