"""A PyTorch model that changes during a session: what is refused, and what is fine."""

import copy

import pytest
import torch
from tests.session.models import QUICK, no_threads_left
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.utils import parametrizations, parametrize, prune

import gradientmail as gm


def adapted():
    """A frozen base, trained layers, a tied head, a parametrization and statistics."""
    model = nn.Module()
    model.base = nn.Linear(3, 3).requires_grad_(False)
    model.down, model.up, model.head = (nn.Linear(3, 3, bias=False) for _ in range(3))
    model.head.weight = model.down.weight
    model.normed = parametrizations.spectral_norm(nn.Linear(3, 3))
    model.norm = nn.BatchNorm1d(3, affine=False)
    return model


def joined(model, box=None, **options):
    algorithm = gm.DiLoCo(2, 1, overlap_steps=0, **options)
    box = box or gm.MemoryMailbox()
    return gm.Session(model, box, algorithm=algorithm, buffers="average", **QUICK)


def steps(session, count=2):
    for _ in range(count):
        session.step(samples=1)


def parameter():
    return nn.Parameter(torch.ones(3, 3))


LOSSES = {
    "removed": (lambda m: delattr(m.up, "weight"), "up.weight"),
    "removed module": (lambda m: setattr(m, "up", None), "up.weight"),
    "replaced module": (lambda m: setattr(m, "up", copy.deepcopy(m.up)), "up.weight"),
    "assigned": (lambda m: m.up.load_state_dict(m.up.state_dict(), assign=True), "up.weight"),
    "offloaded": (lambda m: m.up.to("meta"), "up.weight"),
    "pruned": (lambda m: prune.identity(m.up, "weight"), "up.weight"),
    "parametrized": (lambda m: parametrizations.orthogonal(m.up), "up.weight"),
    "statistics": (lambda m: setattr(m, "norm", copy.deepcopy(m.norm)), "norm.running_mean"),
}
OTHER_TRAINING = {
    "frozen": (lambda m: m.up.requires_grad_(False), "up.weight"),
    "unfrozen": (lambda m: m.base.bias.requires_grad_(True), "base.bias"),
    "added module": (lambda m: setattr(m, "more", nn.Linear(1, 1)), "more.weight"),
    "filled": (lambda m: setattr(m.up, "bias", parameter()), "up.bias"),
    "untied": (lambda m: setattr(m.head, "weight", parameter()), "head.weight"),
}
HARMLESS = {
    "wrapped": lambda m: setattr(m, "up", checkpoint_wrapper(m.up)),
    "moved": lambda m: (setattr(m, "moved", m.up), delattr(m, "up")),
    "frozen addition": lambda m: setattr(m, "teacher", copy.deepcopy(m).requires_grad_(False)),
    "frozen replacement": lambda m: setattr(m, "base", copy.deepcopy(m.base)),
    "dropped head": lambda m: setattr(m, "head", nn.Identity()),
    "pruned head": lambda m: prune.identity(m.head, "weight"),
    "frozen within a step": lambda m: m.up.requires_grad_(False).requires_grad_(True),
    "refers to itself": lambda m: setattr(m.up, "parent", m),
}


@pytest.mark.parametrize("case", LOSSES | OTHER_TRAINING)
@pytest.mark.one_case
def test_the_next_snapshot_names_what_has_changed(case):
    change, name = (LOSSES | OTHER_TRAINING)[case]
    session = joined(model := adapted())
    steps(session)
    change(model)
    with pytest.raises(ValueError, match=name):
        steps(session)
    with pytest.raises(ValueError, match=name), session:  # again, for a loop that catches it
        steps(session)


@pytest.mark.parametrize("case", LOSSES)
def test_close_names_a_tensor_that_the_commit_would_not_reach(case):
    change, name = LOSSES[case]
    with no_threads_left(), pytest.raises(ValueError, match=name), joined(model := adapted()):
        change(model)


def test_close_writes_no_raw_values_into_a_weight_whose_parametrization_was_removed():
    session = joined(model := adapted())
    parametrize.remove_parametrizations(model.normed, "weight")
    finished = model.normed.weight.tolist()
    with pytest.raises(ValueError, match=r"weight\.original"):
        session.close()
    assert model.normed.weight.tolist() == finished


@pytest.mark.parametrize("case", HARMLESS)
@pytest.mark.one_case
def test_a_change_that_keeps_the_trained_tensors_is_fine(case):
    model = adapted()
    other = adapted()
    other.base.load_state_dict(model.base.state_dict())
    box = gm.MemoryMailbox()
    weight = model.up.weight
    with joined(model, box) as session:
        HARMLESS[case](model)
        weight.data += 1
        steps(session)
    assert gm.align(other, box, buffers="average") == 0
    assert torch.equal(other.up.weight, weight)


@pytest.mark.parametrize("trains", [False, True])
def test_a_model_may_be_frozen_or_unfrozen_to_save_it_and_to_close(trains):
    with joined(model := adapted(), flush_on_close=True) as session:
        steps(session, 1)
        model.requires_grad_(trains)
        assert "up.weight" in session.state_dict()["parameters"]
    assert session.rounds_seen == 0


@pytest.mark.parametrize(
    "spoil",
    [
        lambda weight: weight.untyped_storage().resize_(0),
        lambda weight: torch.utils.swap_tensors(weight, nn.Parameter(weight.data.to_sparse())),
    ],
    ids=["freed", "sparse"],
)
@pytest.mark.parametrize("flush", [False, True])
def test_a_parameter_without_dense_values_is_an_error_and_no_crash(spoil, flush):
    session = joined(model := nn.Linear(64, 64), flush_on_close=flush)
    steps(session, 1)
    spoil(model.weight)
    with pytest.raises(ValueError, match="'weight' was freed"):
        session.close()


@pytest.mark.parametrize("now", [None, torch.ones(5)])
def test_an_averaged_buffer_that_goes_or_grows_is_named(now):
    session = joined(model := adapted())
    model.norm.running_mean = now
    with pytest.raises(ValueError, match=r"norm\.running_mean"), session:
        steps(session)
