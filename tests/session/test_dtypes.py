"""A model may train in another dtype than its run, and the rounding of a load is no training."""

import itertools
import time

import numpy as np
import pytest
import torch
from tests.session.models import QUICK, net, together, train_step
from torch import nn

import gradientmail as gm

DTYPES = (torch.float32, torch.bfloat16, torch.float16)
PLAIN = {"outer_lr": 1.0, "outer_momentum": 0.0, "flush_on_close": True}


def table(dtype):
    model = nn.Embedding(64, 8)
    model.weight.data = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
    return model.to(dtype)


def newest(box, dtype):
    gm.align(model := table(dtype), box)
    return model.weight.detach()


@pytest.mark.parametrize(("of_run", "of_node"), list(itertools.permutations(DTYPES, 2)))
@pytest.mark.parametrize("cut_tensors", [False, True])
@pytest.mark.parametrize("overlap_steps", [0, None], ids=["waits", "carries steps over"])
@pytest.mark.pairwise
def test_only_the_rows_that_a_node_trains_change(of_run, of_node, cut_tensors, overlap_steps):
    box = gm.MemoryMailbox()
    options = {"cut_tensors": cut_tensors, "overlap_steps": overlap_steps, **PLAIN}
    algorithm = gm.DiLoCo(sync_every=4, fragments=1 + cut_tensors, **options)
    with gm.Session(first := table(of_run), box, algorithm=algorithm, **QUICK) as session:
        first.weight.data[5] = 0
        session.step(samples=1)
    before = newest(box, of_run)
    with gm.Session(model := table(of_node), box, carry=1.0, **QUICK) as session:
        assert torch.equal(model.weight, before.to(of_node))
        for _ in range(16):
            model.weight.data[5] += 0.125
            session.step(samples=1)
            time.sleep(0.005)
    after = newest(box, of_run)
    assert after[5].tolist() == [2] * 8
    assert torch.equal(after[6:], before[6:])
    assert torch.equal(model.weight, after.to(of_node))


def test_a_checkpoint_in_another_dtype_restores_the_steps_and_nothing_else():
    box = gm.MemoryMailbox()
    algorithm = gm.DiLoCo(sync_every=100, fragments=1, **PLAIN)
    with gm.Session(table(torch.float32), box, algorithm=algorithm, **QUICK) as session:
        session.step(samples=1)
    before = newest(box, torch.float32)
    model = table(torch.bfloat16)
    with pytest.raises(MemoryError), gm.Session(model, box, **QUICK) as session:  # noqa: PT012
        model.weight.data[5] = 7
        session.step(samples=1)
        state = session.state_dict()
        raise MemoryError
    with gm.Session(table(torch.float16), box, **QUICK) as session:
        session.load_state_dict(state)
        session.step(samples=1)
    after = newest(box, torch.float32)
    torch.testing.assert_close(after[5], torch.full((8,), 7.0), atol=0.01, rtol=0)
    assert torch.equal(after[6:], before[6:])


def test_nodes_of_two_dtypes_train_one_model():
    box = gm.MemoryMailbox()
    algorithm = gm.DiLoCo(sync_every=4, fragments=2, quorum_size=2, total_samples=6 * 300)
    models = [net(0, torch.float32), net(1, torch.bfloat16)]

    def train(model):
        optimizer = torch.optim.SGD(model.parameters(), 0.02)
        name = f"n{models.index(model)}"
        with gm.Session(model, box, algorithm=algorithm, learner_id=name, **QUICK) as session:
            for step in itertools.takewhile(lambda _: not session.stopping, itertools.count()):
                train_step(model, optimizer, step)
                session.step(samples=6)
                time.sleep(0.002)

    together(lambda: train(models[0]), lambda: train(models[1]))
    rows = torch.randn(200, 4)
    assert (models[0](rows) - rows.sum(1, keepdim=True)).square().mean() < 1  # it begins near 4
    torch.testing.assert_close(models[0].bfloat16().state_dict(), models[1].state_dict())


def test_a_numpy_model_is_converted_too():
    box = gm.MemoryMailbox()
    values = np.linspace(0.1, 1, 8, dtype=np.float32)
    algorithm = gm.DiLoCo(sync_every=2, fragments=1, **PLAIN)
    for dtype in (np.float32, np.float16):
        model = {"w": values.astype(dtype)}
        with gm.Session(model, box, algorithm=algorithm, **QUICK) as session:
            model["w"][-1] += 1
            session.step(samples=1)
    gm.align(model := {"w": np.zeros(8, np.float32)}, box)
    assert model["w"].tolist() == [*values[:-1], 3]
