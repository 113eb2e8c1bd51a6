"""A session changes nothing that the script computes, and removes all that it has installed."""

import gc

import pytest
import torch
from tests.session.loop.scripts import Script, together
from torch import nn
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks
from torch.overrides import TorchFunctionMode

import gradientmail as gm


class Counting(TorchFunctionMode):
    calls = 0

    def __torch_function__(self, func, types, args=(), kwargs=None):
        self.calls += 1
        return func(*args, **(kwargs or {}))


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
def test_the_scripts_code_runs_under_its_own_modes_only():
    """Any mode turns off the fast path of an encoder, which returns zeros for the padding."""
    encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(16, 2, batch_first=True), 1).eval()
    inputs = torch.randn(2, 3, 16)
    padding = torch.tensor([[0, 0, 1], [0, 0, 0]]).bool()
    encode = torch.no_grad()(lambda: encoder(inputs, src_key_padding_mask=padding))
    expected = encode()
    script = Script()
    script.model = nn.Sequential(nn.Linear(4, 16), nn.Linear(16, 1))
    script.optimizer = torch.optim.SGD(script.model.parameters(), 0.01)
    with script.session(gm.MemoryMailbox()) as session:
        for _ in session.steps(4, every=()):
            with Counting() as mode:
                script.step()
            calls = mode.calls
            assert torch.equal(encode(), expected)
            assert mode.calls == calls


def global_hooks():
    return len(_global_optimizer_pre_hooks) + len(_global_optimizer_post_hooks)


@pytest.mark.parametrize("given", ["all parameters", "some parameters", "no optimizer"])
def test_only_the_given_optimizers_are_hooked_and_only_until_close(given):
    gc.collect()  # sessions that other tests have not closed
    before = global_hooks()
    script = Script()
    optimizer = None if given == "no optimizer" else script.optimizer
    if given == "some parameters":
        optimizer.param_groups.pop()
    with script.session(gm.MemoryMailbox(), optimizer=optimizer) as session:
        script.step()
        session.step(samples=8)
        assert global_hooks() == before if given == "all parameters" else global_hooks() > 0
    assert global_hooks() == before
    assert not script.optimizer._optimizer_step_pre_hooks
    assert not script.optimizer._optimizer_step_post_hooks


def test_rounding_in_bfloat16_fails_no_node():
    """A small rate moves only the weight near zero, so a step and a load are often antiparallel."""

    def train(script, session, meet):
        for _ in session.steps(60, every=()):
            meet()
            inputs = torch.randn(8, 256, generator=script.data).bfloat16()
            (script.model(inputs) - inputs.flip(0)).float().square().mean().backward()
            script.update()
        return session.progress

    scripts = Script(), Script()
    for seed, script in enumerate(scripts):
        script.data = torch.Generator().manual_seed(seed)
        script.model = nn.LayerNorm(256, bias=False, dtype=torch.bfloat16)
        script.model.weight.data[7] = 1e-5
        script.optimizer = torch.optim.AdamW(script.model.parameters(), 1e-5)
    assert together(train, *scripts) == [1, 1]
