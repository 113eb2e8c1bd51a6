"""Statistics that begin as integers, or as another buffer's tensor, are named if they change."""

import numpy as np
import pytest
import torch
from tests.session.models import QUICK

import gradientmail as gm


def named(model, change, **options):
    heard = []
    with gm.Session(model, gm.MemoryMailbox(), callbacks=[heard.append], **options, **QUICK) as run:
        change()
        run.step(samples=1)
    events = (one for one in heard if isinstance(one, gm.events.StatisticsStayLocal))
    return [name for event in events for name in event.tensors]


@pytest.mark.parametrize("buffers", ["local", "average"])
@pytest.mark.parametrize(
    ("name", "first", "added", "warns"),
    [
        ("scale", 1, 0.5, True),
        ("running_mean", [0, 0], 0.5, True),
        ("running_count", [0, 0], 1, True),
        ("table", [1, 2], 0.5, True),
        ("scale", 1, 0.0, False),
        ("running_mean", [0, 0], 0, False),
        ("step", 0, 1, False),
    ],
)
def test_an_integer_buffer_that_becomes_a_statistic(buffers, name, first, added, warns):
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
    model.register_buffer(name, torch.tensor(first))

    def change():
        model(torch.randn(3, 2))
        setattr(model, name, getattr(model, name) + added)

    assert named(model, change, buffers=buffers) == [name] * warns


@pytest.mark.parametrize(
    ("first", "added", "warns"), [(0, 0.5, True), (0.0, 0.5, True), (0, 1, False), (0.0, 0, False)]
)
def test_a_frozen_mlx_scalar_that_changes(first, added, warns):
    nn, mx = pytest.importorskip("mlx.nn"), pytest.importorskip("mlx.core")
    model = nn.Linear(2, 2)
    model.running_mean = mx.array(first)
    model.freeze(keys=["running_mean"])

    def change():
        model.running_mean = model.running_mean + added

    assert named(model, change) == ["running_mean"] * warns


@pytest.mark.parametrize(("case", "expected"), [("apart", ["var"]), ("copied", []), ("tied", [])])
def test_two_averaged_buffers_that_began_as_one_tensor(case, expected):
    model, zeros = torch.nn.Linear(2, 2), torch.zeros(2)
    for name in ("mean", "var"):
        model.register_buffer(name, zeros)

    def change():
        if case == "apart":
            model.mean, model.var = model.mean + 1, model.var + 2
        elif case == "copied":  # as a move to another device does
            model.var = model.var.clone()
        else:
            zeros.add_(1)

    assert named(model, change, buffers="average") == expected


def test_a_model_without_parameters_is_not_called_frozen():
    with pytest.raises(ValueError, match=r"no parameters.*configure_model.*quantiz") as caught:
        gm.Session(torch.nn.Module(), gm.MemoryMailbox())
    assert "requires_grad" not in str(caught.value)


@pytest.mark.parametrize("wrap", ["compile", "vmap", "checkpoint"])
def test_a_transformed_mlx_model_is_refused_with_advice(wrap):
    nn, mx = pytest.importorskip("mlx.nn"), pytest.importorskip("mlx.core")
    with pytest.raises(TypeError, match=r"(?i)pass the module itself"):
        gm.Session(getattr(mx, wrap)(nn.Linear(2, 2)), gm.MemoryMailbox())


def test_a_loss_that_an_mlx_model_keeps_is_no_statistic():
    nn, mx = pytest.importorskip("mlx.nn"), pytest.importorskip("mlx.core")

    class Experts(nn.Linear):
        def __call__(self, x):
            self.aux_loss = x.sum()
            return x

    model = Experts(2, 2)
    model.aux_loss = mx.array(0.0)
    assert named(model.freeze(keys=["aux_loss"]), lambda: model(mx.ones(2))) == []


def test_a_mask_that_has_lost_its_infinities_differs(caplog):
    def make(mask):
        model = torch.nn.BatchNorm1d(2)
        model.register_buffer("mask", mask)
        return model

    box = gm.MemoryMailbox()
    gm.Session(make(torch.full((2, 2), -torch.inf).triu(1)), box, buffers="average").close()
    gm.align(make(torch.zeros(2, 2)), box, buffers="average")
    events = [record.args[0] for record in caplog.records if record.args]
    differing = [one.parts for one in events if isinstance(one, gm.events.UntrainedPartsDiffer)]
    assert differing == [("mask",)]


@pytest.mark.parametrize(
    ("factor", "is_zero"),
    [
        *((name, False) for name in ("lora_embedding_B", "hada_w1_a", "hada_w2_a", "lokr_w2")),
        *((name, True) for name in ("lora_embedding_A", "hada_w2_b", "lokr_w1", "lokr_w1_a")),
    ],
)
def test_of_a_reference_adapter_only_the_factor_that_begins_as_zero_is_compared(factor, is_zero):
    model = torch.nn.Linear(2, 2)
    pair = {name: torch.nn.Parameter(torch.rand(2), requires_grad=False) for name in ("ref", "x")}
    model.add_module(factor, torch.nn.ParameterDict(pair))
    found = gm.backend.TorchBackend().bind(model).fingerprints()
    assert (f"{factor}.ref" in found, f"{factor}.x" in found) == (is_zero, True)


@pytest.mark.parametrize("framework", ["torch", "mlx", "numpy"])
@pytest.mark.parametrize(
    ("name", "warns"),
    [("running_mean", 1), ("codes", 1), ("property_mean", 1), ("input_loc", 1), ("mask", 0)],
)
def test_an_untrained_tensor_that_the_first_batch_makes(framework, name, warns):
    if framework == "mlx":
        nn, mx = pytest.importorskip("mlx.nn"), pytest.importorskip("mlx.core")
        model = nn.Linear(2, 2)
    else:
        model = torch.nn.Linear(2, 2) if framework == "torch" else {"w": np.ones(2, "f")}

    def change():
        if framework == "torch":
            setattr(model, name, torch.nn.Parameter(torch.rand(2), requires_grad=False))
        elif framework == "mlx":
            setattr(model, name, mx.ones(2))
            model.freeze(keys=name)
        else:
            model.update({name: np.arange(2), "epoch": 1})

    assert named(model, change) == [name] * warns


def test_of_new_mlx_modules_only_normalizers_are_named():
    nn = pytest.importorskip("mlx.nn")
    model = nn.Linear(2, 2)
    model.base = nn.Linear(64, 2).freeze()

    def change():
        model.base = model.base.to_quantized()
        model.judge = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm(2, affine=False)).freeze()
        model._private = nn.BatchNorm(2, affine=False)
        model.norm = nn.BatchNorm(2, affine=False)

    assert named(model, change) == ["base.weight", "norm.running_mean", "norm.running_var"]


@pytest.mark.parametrize("is_adapter", [False, True])
def test_a_new_frozen_entry_of_a_dict(is_adapter):
    model = torch.nn.Linear(2, 2)
    model.stats = torch.nn.ParameterDict()
    if is_adapter:
        model.merged_adapters = []
    late = {"mean": torch.nn.Parameter(torch.ones(2), requires_grad=False)}
    assert named(model, lambda: model.stats.update(late)) == ["stats.mean"] * (not is_adapter)


def test_a_new_frozen_entry_of_a_dict_in_mlx():
    nn, mx = pytest.importorskip("mlx.nn"), pytest.importorskip("mlx.core")
    model = nn.Linear(2, 2)
    model.stats = {}
    model.freeze(keys="stats")
    assert named(model, lambda: model.stats.update(mean=mx.ones(2))) == ["stats.mean"]


@pytest.mark.parametrize(
    ("buffers", "low", "warns"), [("average", -3.0, 1), ("average", -1.0, 0), ("local", -3.0, 0)]
)
def test_the_zero_point_of_an_averaged_scale(buffers, low, warns):
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.ao.quantization.FakeQuantize())

    def change():
        for _ in range(20):
            model[1](torch.tensor([low, 1.0]))
        model[1].disable_observer()

    model[1](torch.tensor([-1.0, 1.0]))
    assert named(model, change, buffers=buffers) == ["1.zero_point"] * warns


def test_a_resumed_node_is_not_warned_of_an_average_that_moves_slowly():
    box, model, heard = gm.MemoryMailbox(), torch.nn.Linear(2, 2), []
    model.ema = torch.nn.Linear(2, 2).requires_grad_(requires_grad=False)
    model.register_buffer("waves", torch.randn(4))
    with gm.Session(model, box, algorithm=gm.DiLoCo(1, overlap_steps=0), **QUICK) as session:
        session.step(samples=1)
        state = session.state_dict()
    model.ema.weight.fill_(2)
    model.waves.neg_()
    with gm.Session(model, box, callbacks=[heard.append], **QUICK) as session:
        session.load_state_dict(state)
        for _ in range(2):
            model.ema.weight.add_(1e-6)
            session.step(samples=1)
    warnings = [one for one in heard if isinstance(one, gm.events.UntrainedPartsDiffer)]
    assert [one.parts for one in warnings] == [("waves",)]
