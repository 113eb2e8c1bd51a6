"""Ranks that train one replica without a wrapper are never taken for separate nodes."""

import pytest
import torch
import torch.distributed as dist
from tests.session.ranks.launch import on_ranks

import gradientmail as gm


def train(folder, shared, group):
    """The ranks share their "gradients", their "weights" after each step, or "nothing"."""
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    draw = torch.Generator().manual_seed(dist.get_rank())

    def average(tensors):
        for tensor in tensors:
            dist.all_reduce(tensor)
            tensor.div_(2)

    if shared == "weights":
        optimizer.register_step_post_hook(lambda *_: average(p.data for p in model.parameters()))
    made = 0
    algorithm = gm.DiLoCo(100, 1, sync_warmup=0, flush_on_close=True)
    groups = {False: None, True: dist.group.WORLD, "own": dist.new_subgroups(1)[0]}
    options = {"algorithm": algorithm, "group": groups[group]}
    try:
        with gm.Session(
            model, folder, optimizer=optimizer, poll_interval=0.02, **options
        ) as session:
            for _ in session.steps(20, every=()):
                if not made:
                    dist.barrier()
                optimizer.zero_grad()
                model(torch.randn(8, 4, generator=draw)).square().mean().backward()
                if shared == "gradients":
                    average(weight.grad for weight in model.parameters())
                optimizer.step()
                made += 1
    except ValueError as error:
        return made, str(error)
    return made, ""


@pytest.mark.parametrize("shared", ["gradients", "weights"])
def test_all_ranks_raise_in_the_same_step_and_name_the_group(shared, tmp_path):
    for made, error in on_ranks(2, train, tmp_path, shared, False):
        assert made == 3
        assert "group=" in error


@pytest.mark.parametrize(("shared", "group"), [("gradients", True), ("nothing", False)])
def test_ranks_with_a_group_and_ranks_that_are_separate_nodes_train(shared, group, tmp_path):
    assert on_ranks(2, train, tmp_path, shared, group) == [(20, "")] * 2


def test_ranks_that_each_state_their_own_group_are_not_compared(tmp_path):
    (_, error), _ = on_ranks(2, train, tmp_path / "refused", "gradients", False)
    assert "new_subgroups(1)[0]" in error
    assert on_ranks(2, train, tmp_path / "stated", "gradients", "own") == [(20, "")] * 2


def train_one_row(folder):
    """As in textual inversion. Weight decay moves the other rows alike on all ranks."""
    torch.manual_seed(0)
    model = torch.nn.Embedding(2000, 4)
    optimizer = torch.optim.AdamW(model.parameters(), 0.1)
    draw = torch.Generator().manual_seed(dist.get_rank())
    algorithm = gm.DiLoCo(100, 1, sync_warmup=0, flush_on_close=True)
    with gm.Session(model, folder, optimizer=optimizer, algorithm=algorithm):
        for _ in range(6):
            optimizer.zero_grad()
            (model(torch.tensor(1)) - torch.randn(4, generator=draw)).square().mean().backward()
            optimizer.step()
            dist.barrier()
    return "trained"


def test_separate_nodes_with_sparse_gradients_train(tmp_path):
    assert on_ranks(2, train_one_row, tmp_path) == ["trained"] * 2


def train_in_bfloat16(folder):
    """The first updates are below the rounding of all weights but one, which moves alike."""
    model = torch.nn.Linear(16, 16).bfloat16()
    torch.nn.init.ones_(model.weight)
    torch.nn.init.ones_(model.bias)
    model.bias.data[0] = 0
    optimizer = torch.optim.Adam(model.parameters(), 1e-5)
    batches = torch.Generator().manual_seed(dist.get_rank())
    run = gm.DiLoCo(100, 1, flush_on_close=True)
    with gm.Session(model, folder, algorithm=run) as session:
        for _ in range(6):
            dist.barrier()
            optimizer.zero_grad()
            model(torch.randn(8, 16, generator=batches).bfloat16()).sum().backward()
            optimizer.step()
            session.step(samples=8)
    return True


def test_separate_nodes_whose_updates_are_rounded_away_train(tmp_path):
    assert on_ranks(2, train_in_bfloat16, tmp_path) == [True, True]
