"""PEFT rebuilds some parameters and layers by itself. The trained tensors stay the same."""

import gc
import weakref

import peft
import pytest
import torch
import transformers
from tests.session.models import QUICK

import gradientmail as gm

LOCKSTEP = gm.DiLoCo(2, 1, overlap_steps=0)


def test_lora_on_multihead_attention_is_exchanged():
    def make():
        torch.manual_seed(0)
        layer = torch.nn.TransformerEncoderLayer(8, 2, 8, dropout=0.0)
        return peft.get_peft_model(layer, peft.LoraConfig(target_modules=["self_attn"]))

    model = make()
    other = make()
    x = torch.randn(3, 2, 8)
    box = gm.MemoryMailbox()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with gm.Session(model, box, algorithm=LOCKSTEP, **QUICK) as session:
        for _ in range(4):
            model(x)[..., 0].sum().backward()
            optimizer.step()
            session.step(samples=2)
    assert not torch.allclose(model(x), other(x), atol=1e-4)
    assert gm.align(other, box) == 1
    assert torch.allclose(model(x), other(x), atol=1e-4)


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_second_adapter_on_a_tied_head_is_no_merge():
    config = transformers.GPT2Config(vocab_size=8, n_embd=4, n_layer=1, n_head=1)
    options = {"target_modules": ["wte"], "token_indices": [1]}
    base = transformers.GPT2LMHeadModel(config)
    model = peft.get_peft_model(base, peft.TrainableTokensConfig(**options))
    with gm.Session(model, gm.MemoryMailbox(), algorithm=LOCKSTEP, **QUICK) as session:
        model.add_adapter("ref", peft.TrainableTokensConfig(**options))
        model.set_adapter("default")
        for _ in range(2):
            session.step(samples=1)
    assert session.rounds_seen == 0


def attention(seed=0):
    torch.manual_seed(seed)
    layer = torch.nn.TransformerEncoderLayer(32, 2, 8).half().float()
    config = peft.LoraConfig(target_modules=["self_attn"], init_lora_weights=False)
    return peft.get_peft_model(layer, config)


def test_replaced_attention_weights_are_freed():
    model = attention()
    seen = []
    with gm.Session(model, gm.MemoryMailbox(), algorithm=LOCKSTEP, **QUICK) as session:
        for _ in range(5):
            seen.append(weakref.ref(model.self_attn.base_layer.in_proj_weight))
            model(torch.randn(3, 2, 32))
            session.step(samples=2)
        gc.collect()
        assert sum(reference() is not None for reference in seen) == 0


def test_an_unfrozen_attention_weight_is_still_noticed():
    model = attention()
    with gm.Session(model, gm.MemoryMailbox(), algorithm=LOCKSTEP, **QUICK) as session:
        model(torch.randn(3, 2, 32))
        session.step(samples=1)
        model.self_attn.base_layer.in_proj_weight.requires_grad_()
        with pytest.raises(ValueError, match="unfrozen"):
            session.step(samples=1)


def test_a_frozen_adapter_on_attention_may_be_merged():
    model = attention().requires_grad_(False)
    model.linear2.requires_grad_()
    with gm.Session(model, gm.MemoryMailbox(), algorithm=LOCKSTEP, **QUICK) as session:
        model.merge_adapter()
        for _ in range(2):
            session.step(samples=1)
    assert session.rounds_seen == 0


def test_close_names_an_adapter_that_was_merged_and_unloaded():
    session = gm.Session(model := attention(), gm.MemoryMailbox(), algorithm=LOCKSTEP, **QUICK)
    model.merge_and_unload()
    with pytest.raises(ValueError, match="lora_A"):
        session.close()
