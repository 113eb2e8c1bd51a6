"""One QLoRA job of TRL trains on a GPU with bfloat16, and on one without it."""

import pytest
import torch
from accelerate.state import AcceleratorState
from datasets import Dataset
from peft import LoraConfig
from tokenizers import Tokenizer, models
from transformers import (
    AutoModelForCausalLM,
    BitsAndBytesConfig,
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerFast,
    TrainerCallback,
)

import gradientmail as gm
from gradientmail.integrations.transformers import GradientMailCallback

pytest.importorskip("bitsandbytes")
trl = pytest.importorskip("trl")

EXAMPLES = {"input_ids": [[2 + (row * column) % 60 for column in range(8)] for row in range(96)]}


class Leave(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        control.should_training_stop = state.global_step >= 4


def saved_base(folder, seed):
    torch.manual_seed(seed)
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_attention_heads": 2}
    config = LlamaConfig(vocab_size=64, num_hidden_layers=1, **sizes)
    LlamaForCausalLM(config).half().save_pretrained(folder)
    return folder


def adapter_after(folder, base, dtype, *callbacks):
    """Train a node. TRL casts its adapter to bfloat16 if that is its precision."""
    AcceleratorState._reset_state(True)
    quantization = BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=dtype
    )
    model = AutoModelForCausalLM.from_pretrained(
        base, dtype=dtype, quantization_config=quantization, device_map="cpu"
    )
    arguments = trl.SFTConfig(
        str(folder / str(dtype)),
        bf16=dtype == torch.bfloat16,
        learning_rate=0.01,
        num_train_epochs=1,
        use_cpu=True,
        report_to="none",
        save_strategy="no",
        disable_tqdm=True,
        gradient_checkpointing=False,
    )
    words = Tokenizer(models.WordLevel({str(n): n for n in range(64)}, unk_token="0"))
    tokens = {"pad_token": "0", "eos_token": "1"}
    callback = GradientMailCallback(folder / "run", total_samples="trainer", restart=True)
    trl.SFTTrainer(
        model,
        arguments,
        train_dataset=Dataset.from_dict(EXAMPLES),
        processing_class=PreTrainedTokenizerFast(tokenizer_object=words, **tokens),
        callbacks=[*callbacks, callback],
        peft_config=LoraConfig(task_type="CAUSAL_LM"),
    ).train()
    return torch.cat([one.flatten() for name, one in model.named_parameters() if "lora_B" in name])


@pytest.mark.parametrize(
    ("first", "second"), [(torch.bfloat16, torch.float16), (torch.float16, torch.bfloat16)]
)
def test_a_qlora_job_goes_on_in_another_precision_but_not_on_another_base(tmp_path, first, second):
    base = saved_base(tmp_path / "base", seed=0)
    begun = adapter_after(tmp_path, base, first, Leave())
    with pytest.raises(gm.RunConfigMismatch, match="frozen"):
        adapter_after(tmp_path, saved_base(tmp_path / "other", seed=1), second)
    finished = adapter_after(tmp_path, base, second)
    assert finished.dtype != begun.dtype
    assert finished.float().norm() > 1.3 * begun.float().norm() > 0
    torch.testing.assert_close(adapter_after(tmp_path, base, first).bfloat16(), finished.bfloat16())
