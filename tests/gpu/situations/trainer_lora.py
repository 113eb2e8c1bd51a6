"""The ``Trainer`` of transformers trains a LoRA adapter of PEFT on a frozen model in bfloat16."""

import peft
import torch
from tests.gpu import text
from tests.gpu.role import Role


def train(me):
    config = peft.LoraConfig(
        task_type="CAUSAL_LM", r=16, lora_alpha=32, target_modules="all-linear"
    )
    model = peft.get_peft_model(text.llama().to(torch.bfloat16), config)
    text.fit(me, model, bf16=True, learning_rate=2e-3)


if __name__ == "__main__":
    train(Role())
