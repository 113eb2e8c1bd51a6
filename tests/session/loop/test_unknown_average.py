"""A moving average that is not passed as ``ema=`` raises once it would be wrong, and only then."""

import copy
import threading
import time

import pytest
import torch
from tests.session.models import QUICK, together
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import gradientmail as gm


def by_lerp(average, weight):
    average.lerp_(weight, 0.01)


def in_two_calls(average, weight):
    average.data.mul_(0.99).add_(weight.data, alpha=0.01)


def by_assignment(average, weight):
    average.data = 0.99 * average.data + 0.01 * weight.data


def as_a_snapshot(average, weight):
    average.copy_(weight)


def as_a_distance(average, weight):
    (average - weight).norm()


def job(mailbox, update, *, steps=12, pace=lambda: None, saved=None, is_inside=False, **options):
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))
    weights = list(model.parameters())
    generator = torch.Generator().manual_seed(0)  # nodes on threads share the global one
    for weight in weights:
        nn.init.uniform_(weight, -0.35, 0.35, generator)
    torch.manual_seed(0)
    optimizer = torch.optim.AdamW(weights, 0.01)
    average = saved or copy.deepcopy(model).requires_grad_(False)
    whole = nn.ModuleList([model, average]) if is_inside else model
    with gm.Session(
        whole, mailbox, optimizer=optimizer, rescue_dir=None, **QUICK, **options
    ) as session:
        for _ in session.steps(steps, samples=4, every=()):
            (model(torch.randn(4, 8)) - 1).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)
            with torch.no_grad():
                for pair in zip(average.parameters(), weights, strict=True):
                    update(*pair)
            pace()
    assert not torch.overrides.has_torch_function((torch.ones(1),))
    return average


@pytest.mark.parametrize("update", [by_lerp, in_two_calls, by_assignment])
def test_a_lone_node_is_right_and_a_late_one_raises_unless_it_has_restored_the_average(update):
    mailbox = gm.MemoryMailbox()
    average = job(mailbox, update)
    with pytest.raises(ValueError, match=r"before it joined.*ema=average"):
        job(mailbox, update)
    job(mailbox, update, saved=average)
    job(mailbox, update, follow_copies=False)


def beside_another(update, **options):
    mailbox = gm.MemoryMailbox()
    stepped = [threading.Event(), threading.Event()]

    def node(index):
        def pace():
            stepped[index].set()
            assert stepped[1 - index].wait(60)
            time.sleep(0.005)

        job(mailbox, update, steps=150, pace=pace, learner_id=f"n{index}", **options)

    together(lambda: node(0), lambda: node(1))


def test_it_raises_once_another_node_trains():
    with pytest.raises(ValueError, match=r"misses other nodes' steps.*ema=average"):
        beside_another(by_lerp)


@pytest.mark.parametrize(
    ("update", "is_inside"), [(as_a_snapshot, False), (as_a_distance, False), (by_lerp, True)]
)
def test_other_copies_and_a_teacher_in_the_model_are_no_fault(update, is_inside):
    mailbox = gm.MemoryMailbox()
    for _ in range(2):
        job(mailbox, update, is_inside=is_inside)


def test_a_copy_that_gets_slightly_older_weights_is_no_average(caplog):
    """The copy that evaluates the newest commit is one. It moves nearly towards the weights."""
    older = {}

    def refresh(copied, weight):
        history = older.setdefault(weight, [])
        history.append(weight.numpy(force=True).copy())
        if len(history) % 10 == 0:
            copied.copy_(torch.from_numpy(history[-2]))

    caplog.set_level("INFO", "gradientmail")
    mailbox = gm.MemoryMailbox()
    for _ in range(2):
        job(mailbox, refresh, steps=30)
    assert "keeps a moving average" not in caplog.text


def test_noise_that_is_scaled_in_place_is_no_average(caplog):
    def add_noise(_, weight):
        weight.add_(torch.randn_like(weight).mul(100).mul_(0.1), alpha=1e-4)

    caplog.set_level("INFO", "gradientmail")
    job(gm.MemoryMailbox(), add_noise)
    assert "keeps a moving average" not in caplog.text


def test_pytorchs_average_is_found_beside_compiled_code(caplog):
    caplog.set_level("INFO", "gradientmail")
    model = nn.Linear(8, 8)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
    evaluate = torch.compile(model, backend="eager", fullgraph=True)
    with gm.Session(model, gm.MemoryMailbox(), optimizer=optimizer, **QUICK) as session:
        for _ in session.steps(4, samples=4, every=()):
            model(torch.randn(4, 8)).sum().backward()
            optimizer.step()
            average.update_parameters(model)
            assert torch.equal(evaluate(torch.ones(8)), model(torch.ones(8)))
    assert "keeps a moving average" in caplog.text
