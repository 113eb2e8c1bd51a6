"""If its untrained tensors are not the run's, a node loads those, is refused, or is told."""

import json
import re
import shutil
from unittest.mock import patch

import mlx.core as mx
import mlx.nn
import numpy as np
import pytest
import torch
from tests.recordings import GOLDEN
from tests.session.models import QUICK
from torch import nn
from torch.nn.utils import parametrizations, prune

import gradientmail as gm
from gradientmail.session import constants


def differing(*models, box=None, **options):
    """For each model that joins one run in turn, the names that it is told of or refused for."""
    box = box or gm.MemoryMailbox()
    named = []
    for model in models:
        with patch.object(constants, "shown_names", lambda names: f"<{' '.join(names)}>"):
            lines = []
            try:
                with patch.object(constants, "inform", lines.append):
                    session = gm.Session(model, box, restart=True, **QUICK, **options)
                with session:
                    session.step(samples=1)
            except gm.RunConfigMismatch as error:
                named.append({"refused": sorted(re.findall(r"frozen\.([\w.]*\w)", str(error)))})
                continue
        told = (re.match(r"this node (\w+) .*?<(.*?)>", line) for line in lines)
        named.append({match[1]: match[2].split() for match in told})
    return named


def torch_model(seed):
    torch.manual_seed(seed)
    model = nn.Linear(40, 30)
    model.waves = nn.Parameter(torch.randn(700, 2), requires_grad=False)
    model.scale = nn.Parameter(torch.randn(()), requires_grad=False)
    model.register_buffer("order", torch.randperm(100))
    model.register_buffer("hidden", torch.randn(3), persistent=False)
    model.register_buffer("ones", torch.ones(7))
    model.features = torch.randn(4, 4).t()
    model.pruned = prune.random_unstructured(nn.Linear(8, 8), "weight", 0.5)
    return model


def mlx_model(seed):
    mx.random.seed(seed)
    model = mlx.nn.Linear(40, 40)
    model.norm = mlx.nn.BatchNorm(4)
    model.waves = mlx.nn.Linear(40, 40).freeze()
    model.seen = mx.array(seed)
    model.phases = mx.array([1j])
    model.empty = mx.zeros(0)
    model.norm(mx.random.normal((3, 4)))
    return model.freeze(keys=["seen", "phases", "empty"], recurse=False)


def numpy_model(seed):
    order = np.random.default_rng(seed).permutation(50)
    return {"w": np.zeros(4, np.float32), "order": order, "count": np.array(seed)}


@pytest.mark.parametrize(
    ("make", "names"),
    [
        (
            torch_model,
            {
                "loads": ["order", "pruned.weight_mask", "scale", "waves"],
                "keeps": ["features", "hidden"],
            },
        ),
        (mlx_model, {"loads": ["seen", "waves.bias", "waves.weight"]}),
        (numpy_model, {"loads": ["order"]}),
    ],
)
def test_constants_that_each_node_draws_are_loaded_or_named(make, names):
    assert differing(make(1), make(1), make(2)) == [{}, {}, names]


def test_align_loads_frozen_parameters_and_persistent_buffers():
    differing(first := torch_model(1), box=(box := gm.MemoryMailbox()))
    gm.align(model := torch_model(2), box)
    torch.testing.assert_close(model.state_dict(), first.state_dict(), rtol=0, atol=0)
    assert torch.equal(model.hidden, torch_model(2).hidden)


@pytest.mark.parametrize("buffers", ["local", "average"])
def test_tensors_that_training_changes_or_a_commit_sets_are_not_named(buffers):
    def trained(seed):
        torch.manual_seed(seed)
        normed = nn.utils.spectral_norm(nn.Linear(8, 8))
        model = nn.Sequential(nn.BatchNorm1d(8), normed)
        model.append(parametrizations.spectral_norm(nn.Linear(8, 8)))
        model(torch.randn(4, 8))
        model.row = normed.bias.detach()[1:]
        model._cache = torch.randn(2)
        return model

    assert differing(trained(1), trained(2), buffers=buffers) == [{}, {}]


def with_table(table):
    model = nn.Linear(1, 1)
    model.table = nn.Parameter(table, requires_grad=False)
    return model


@pytest.mark.parametrize("first", [torch.float32, torch.float16, torch.bfloat16])
def test_a_copy_in_another_precision_is_equal(first):
    table = torch.randn(3000, generator=torch.manual_seed(0)) * torch.logspace(-9, 6, 3000)
    copies = [table.to(first), table, table.half(), table.bfloat16(), table.flip(0).half()]
    assert differing(*map(with_table, copies)) == [{}, {}, {}, {}, {"refused": ["table"]}]


def test_the_sample_covers_added_tokens_and_more_than_one_column():
    table = torch.arange(32_002 * 4).view(-1, 4)
    mask = torch.ones(1024, 1024)
    for original, other in (table, torch.cat([table[:-2], -table[-2:]])), (mask, mask.tril()):
        models = nn.Linear(1, 1), nn.Linear(1, 1)
        models[0].table, models[1].table = original, other
        assert differing(*models) == [{}, {"keeps": ["table"]}]


def test_a_tensor_that_cannot_be_read_is_listed_for_export_and_not_compared(tmp_path):
    unread = torch.empty(3, 3, device="meta"), torch.eye(3).to_sparse(), torch.eye(3) * 1j
    assert differing(*map(with_table, (*unread, torch.eye(3))), box=tmp_path) == [{}] * 4
    assert "table" in (tmp_path / "manifest.json").read_text()
    assert differing(*map(with_table, (torch.eye(3), *unread))) == [{}] * 4


def recorded_model(shift=0, dtype=torch.float32):
    """The model whose fingerprints e221aca has stored. Its values are equal on all machines."""
    values = (torch.arange(3000) * 37 + shift) % 101 / 7 - 5
    model = with_table(values.view(50, 60).to(dtype))
    model.register_buffer("order", (values * 7).long()[:9])
    model.register_buffer("cos_cached", torch.zeros(4) + shift, persistent=False)
    model.register_buffer("graph", torch.eye(3).to_sparse())
    model.phases = values[:5] * 1j
    model.bases = [values[:5].clone()]
    return model


def test_the_fingerprints_that_e221aca_has_stored_are_compared(tmp_path):
    differing(recorded_model(), box=tmp_path)
    path = tmp_path / "manifest.json"
    stored = json.loads((GOLDEN / "version-e221aca/untrained.json").read_text())
    manifest = json.loads(path.read_text()) | {"untrained": stored}
    path.unlink()
    path.write_text(json.dumps(manifest))
    shutil.rmtree(tmp_path / "starts/jobs")
    models = recorded_model(), recorded_model(dtype=torch.float16), recorded_model(1)
    assert differing(*models, box=tmp_path) == [{}, {}, {"refused": ["table"]}]


@pytest.mark.parametrize("frozen", [100, 900])
@pytest.mark.full_size
def test_fingerprints_never_make_a_manifest_too_large(monkeypatch, frozen):
    def model():
        rest = (nn.Linear(4, 4, bias=False).requires_grad_(False) for _ in range(frozen))
        return nn.Sequential(nn.Linear(2, 2), *rest)

    for module in ("core.exchange.exchange", "node.joiner"):
        monkeypatch.setattr(f"gradientmail.{module}.MANIFEST_LIMIT", 10_000)
    assert differing(model(), model())[1]["refused"]


def test_lazy_tensors_that_are_not_exchanged_are_no_error():
    model = nn.Linear(2, 2)
    model.unused = nn.UninitializedParameter(requires_grad=False)
    model.register_buffer("table", nn.UninitializedBuffer())
    assert differing(model, model) == [{}, {}]
