"""A refusal shows the script's own lines, and says how to answer it without an edit."""

import traceback

import pytest
import torch
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.events import spelling

ROWS = torch.arange(32.0).view(16, 2)


def train(loop, address, *, width=1, lr=0.1, rows=ROWS):
    model = torch.nn.Linear(2, width)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    with gm.Session(model, address, optimizer=optimizer) as session:
        for batch in loop(session, DataLoader(rows, 4)):
            optimizer.zero_grad()
            model(batch).tanh().sum().backward()
            optimizer.step()


def epochs(session, loader):
    loader = session.shard(loader)
    for _ in session.epochs(1):
        yield from loader


def shards_in_epochs(session, loader):
    for _ in session.epochs(1):
        yield from session.shard(loader)


def steps(session, loader):
    for _, batch in zip(session.steps(4), loader, strict=True):
        yield batch


def batches(session, loader):
    for _, batch in zip(range(4), session.batches(loader), strict=False):
        yield batch


def files_in(raised):
    return {frame.filename for frame in traceback.extract_tb(raised.value.__traceback__)}


@pytest.mark.parametrize("loop", [epochs, shards_in_epochs, steps, batches])
def test_a_loop_refuses_another_model_without_our_frames(loop, tmp_path):
    train(loop, tmp_path)
    with pytest.raises(gm.SchemaMismatch) as raised:
        train(loop, tmp_path, width=2)
    assert files_in(raised) == {__file__}


@pytest.mark.parametrize("loop", [epochs, shards_in_epochs, steps])
def test_a_loop_refuses_another_job_without_our_frames(loop, tmp_path):
    train(loop, tmp_path)
    with pytest.raises(gm.RunConfigMismatch) as raised:
        train(loop, tmp_path, lr=0.2)
    assert files_in(raised) == {__file__}


@pytest.mark.parametrize("enter", [gm.Session, gm.align])
def test_a_call_refuses_without_our_frames(enter, tmp_path):
    train(epochs, tmp_path)
    with pytest.raises(gm.SchemaMismatch) as raised:
        enter(torch.nn.Linear(2, 2), tmp_path)
    assert files_in(raised) == {__file__}


def test_advice_gives_a_script_the_argument_and_the_command(monkeypatch):
    monkeypatch.setattr(spelling, "_in_use", {})
    advice = spelling.changes_as_user_writes(["code"], "my runs/a")
    assert 'changes=["code"]' in advice
    assert "gradientmail run 'my runs/a' --change code -- " in advice
    advice = spelling.as_user_writes("pass restart=True", "runs/a")
    assert "restart=True" in advice
    assert "gradientmail run runs/a --restart -- " in advice
    advice = spelling.changes_as_user_writes(["code"], "runs/a", restart=True)
    assert "gradientmail run runs/a --change code --restart -- " in advice
    spelling.use_flags()
    assert spelling.changes_as_user_writes(["code"], "runs/a") == "--change code"
    assert spelling.as_user_writes("pass restart=True", "runs/a") == "pass --restart"
