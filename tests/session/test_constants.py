"""Frozen tensors and buffers that differ come from the run, but another base model is refused."""

import copy
import logging
from functools import partial
from pathlib import Path

import pytest
import torch
from tests.session.models import QUICK, together
from torch import nn

import gradientmail as gm
from gradientmail import commands
from gradientmail.features.admission import frozen
from gradientmail.features.model_state.keys import CONSTANTS

WAITING = gm.DiLoCo.auto(sync_every=2, sync_warmup=0, fragments=1, overlap_steps=0)
HELD = Path("run", CONSTANTS)


@pytest.fixture(autouse=True)
def _own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def _large(monkeypatch):
    """The base of ``adapted`` counts as large."""
    monkeypatch.setattr(frozen, "HELD_BYTES", 100_000)
    monkeypatch.setattr(frozen, "SMALL_BYTES", 1000)


def pretrained(seed):
    """Return a matrix whose rows are correlated."""
    draw = torch.Generator().manual_seed(seed)
    return torch.randn(64, 8, generator=draw) @ torch.randn(8, 64, generator=draw)


def adapted(base=0, pooler=0):
    """Return a frozen base, a frozen pooler that its checkpoint lacks, and a trained head."""
    torch.manual_seed(pooler)
    model = nn.Module()
    model.base = nn.ParameterList(pretrained(100 * base + index) for index in range(12))
    model.pooler = nn.Linear(64, 64)
    model.requires_grad_(False)
    model.head = nn.Linear(64, 1)
    return model


def projecting(seed):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 8).requires_grad_(False), nn.Linear(8, 32))
    model.register_buffer("noise", torch.randn(16))
    model.register_buffer("order", torch.randperm(16))
    return model


def joined(model, mailbox="run", change=lambda _: None, **options):
    with gm.Session(model, mailbox, algorithm=WAITING, restart=True, **QUICK, **options) as session:
        for _ in range(2):
            change(model)
            session.step(samples=1)
    return model


def untrained(model):
    trained = {name for name, tensor in model.named_parameters() if tensor.requires_grad}
    return {name: one.tolist() for name, one in model.state_dict().items() if name not in trained}


def test_a_replacement_align_and_a_fork_get_what_the_first_node_has_drawn(caplog):
    expected = untrained(joined(projecting(0)))
    with caplog.at_level(logging.INFO, "gradientmail"):
        assert untrained(joined(projecting(1))) == expected
    assert "loads the run's values of" in caplog.text
    gm.align(model := projecting(2), "run")
    assert untrained(model) == expected
    assert commands.main(["fork", "run", "fork"]) == 0
    assert untrained(joined(projecting(3), "fork")) == expected
    assert not Path("run/blobs/states").exists()  # the load has not counted as training


def test_nodes_that_start_together_get_the_same_values():
    models = [projecting(seed) for seed in range(3)]
    together(*(partial(joined, models[n], learner_id=f"n{n}") for n in range(3)))
    assert untrained(models[0]) == untrained(models[1]) == untrained(models[2])


def test_local_buffers_are_neither_stored_nor_loaded():
    joined(projecting(0), buffers="local")
    assert not HELD.exists()
    joined(projecting(1))
    assert untrained(joined(projecting(2), buffers="local")) == untrained(projecting(2))


def test_what_training_has_changed_is_not_reset_to_its_first_value():
    expected = untrained(joined(projecting(0), change=lambda model: model.noise.add_(1)))
    assert untrained(joined(projecting(1))) == expected


@pytest.mark.usefixtures("_large")
def test_the_run_holds_a_random_pooler_but_not_the_base():
    expected = untrained(joined(adapted()))
    assert 64 * 64 * 4 < HELD.stat().st_size < 2 * 64 * 64 * 4
    assert untrained(joined(adapted(pooler=1))) == expected


class Lora(nn.Module):
    """Like a layer of PEFT, it can merge its adapter into its frozen weight."""

    merged = False

    def __init__(self, layer):
        super().__init__()
        self.layer = layer
        self.adapter = nn.Parameter(torch.zeros(4))


def test_a_random_layer_under_an_adapter_comes_from_the_run_too():
    models = [adapted(pooler=0), adapted(pooler=1)]
    for model in models:
        model.pooler = Lora(model.pooler)
    assert untrained(joined(models[0])) == untrained(joined(models[1]))


@pytest.mark.parametrize("is_large", [True, False])
def test_an_unrelated_base_is_refused_until_the_change_is_stated(request, is_large):
    if is_large:
        request.getfixturevalue("_large")
    joined(adapted())
    with pytest.raises(gm.RunConfigMismatch, match=r"base\.0"):
        joined(adapted(base=1))
    with pytest.raises(gm.RunConfigMismatch, match=r"base\.0"):
        gm.align(adapted(base=1), "run")
    expected = untrained(adapted(base=1, pooler=1))
    assert untrained(joined(adapted(base=1, pooler=1), changes=["frozen"])) == expected
    assert untrained(joined(adapted(base=1, pooler=2), changes=["frozen"])) == expected
    with pytest.raises(gm.RunConfigMismatch, match=r"base\.0"):
        joined(adapted())


@pytest.mark.usefixtures("_large")
def test_a_tensor_of_the_base_that_the_run_cannot_supply_must_be_alike():
    joined(adapted())
    model = adapted()
    model.base[3].data += 0.05 * model.base[3].std() * torch.randn(64, 64)
    with pytest.raises(gm.RunConfigMismatch, match=r"base\.3"):
        joined(model)


@pytest.mark.usefixtures("_large")
def test_a_restart_may_have_loaded_frozen_weights_that_training_has_changed():
    def decay(model):
        for matrix in model.base:
            matrix.data *= 0.5

    checkpoint = joined(adapted(), change=decay)
    assert untrained(joined(copy.deepcopy(checkpoint))) == untrained(checkpoint)


def merged(matrix, dtype):
    return matrix.to(dtype) + 0.1 * pretrained(7).to(dtype)


def quantized(matrix, dtype):
    rounded = matrix.to(dtype).float()
    return (127 * rounded / rounded.abs().amax(1, keepdim=True)).round().to(torch.int8)


@pytest.mark.parametrize("compute", [merged, quantized])
@pytest.mark.parametrize("is_large", [True, False])
def test_a_base_that_is_computed_in_another_precision_is_accepted_as_it_is(
    request, compute, is_large
):
    def loaded(dtype, base=0):
        model = adapted(base)
        computed = (compute(matrix.data, dtype) for matrix in model.base)
        model.base = nn.ParameterList(nn.Parameter(one, requires_grad=False) for one in computed)
        return model

    if is_large:
        request.getfixturevalue("_large")
    for dtype in (torch.bfloat16, torch.float16, torch.float32):
        assert untrained(joined(loaded(dtype))) == untrained(loaded(dtype))
    with pytest.raises(gm.RunConfigMismatch, match=r"base\.0"):
        joined(loaded(torch.bfloat16, base=1))


@pytest.mark.usefixtures("_large")
def test_large_unseeded_teachers_are_no_base_model():
    def with_teachers(seed):
        torch.manual_seed(seed)
        model = nn.ModuleList([nn.Linear(128, 128)])
        return model.extend(copy.deepcopy(model[0]).requires_grad_(False) for _ in range(3))

    def follow(model):
        for teacher in model[1:]:
            teacher.load_state_dict(model[0].state_dict())

    joined(with_teachers(0))
    model = joined(with_teachers(1), change=follow)
    assert torch.equal(model[3].weight, with_teachers(0)[0].weight)


def test_damaged_constants_are_an_error_whose_advice_works():
    joined(projecting(0))
    data = bytearray(HELD.read_bytes())
    data[-40] ^= 1
    HELD.unlink()
    HELD.write_bytes(data)
    assert commands.main(["verify", "run"]) != 0
    with pytest.raises(gm.PayloadCorrupt, match="delete it"):
        joined(projecting(0))
    HELD.unlink()
    assert untrained(joined(projecting(0))) == untrained(projecting(0))
    assert commands.main(["verify", "run"]) == 0


@pytest.mark.parametrize(("roles", "names"), [("held", []), ("base held", ["teacher"])])
def test_a_description_of_hashes_refuses_only_another_base_model(roles, names):
    own = {"teacher": tuple(frozen.Row("[8]", frozen.FLOAT, roles, "1111", ""))}
    assert frozen.refused(own, {"teacher": ("[8]", "aa", "bb", "2222")}) == names


def test_a_stated_change_gives_the_run_an_edited_constant():
    def weighted(seed, weight):
        model = projecting(seed)
        model.register_buffer("class_weights", torch.tensor([1.0, weight]))
        return model

    expected = untrained(joined(weighted(0, 2.0))) | {"class_weights": [1.0, 8.0]}
    changed = untrained(joined(weighted(0, 8.0), changes=["frozen"]))
    assert changed == expected
    assert untrained(joined(weighted(1, 2.0))) == expected
