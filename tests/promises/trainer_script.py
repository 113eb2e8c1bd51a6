"""A script that knows nothing of the library: ``python trainer_script.py NOTES [LAST_STEP]``.

It writes the rows and the learning rate of each step to the file NOTES, and fails after LAST_STEP.
"""

import json
import sys
import tempfile
from pathlib import Path

import torch
from transformers import Trainer, TrainingArguments


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(3))

    def forward(self, row):
        if len(steps) == last_step:
            sys.exit(1)
        steps.append({"rows": row.tolist(), "rate": trainer.optimizer.param_groups[0]["lr"]})
        Path(sys.argv[1]).write_text(json.dumps(steps))
        return {"loss": (self.weight - row[:, None] / 60).square().mean()}


if __name__ == "__main__":
    steps = []
    last_step = int(sys.argv[2]) if sys.argv[2:] else None
    with tempfile.TemporaryDirectory() as output:
        arguments = TrainingArguments(
            output,
            num_train_epochs=1,
            per_device_train_batch_size=3,
            learning_rate=0.05,
            warmup_steps=3,
            use_cpu=True,
            save_strategy="no",
            report_to="none",
        )
        trainer = Trainer(Model(), arguments, train_dataset=[{"row": row} for row in range(60)])
        trainer.train()
