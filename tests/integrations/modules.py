"""A tiny ``LightningModule``, and a quiet trainer for it."""

import lightning as L
import torch
from tests.integrations.kit import language_model

QUIET = {
    "accelerator": "cpu",
    "logger": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
    "num_sanity_val_steps": 0,
}


class Steps:
    def __init__(self, seed=0, fails_at=None):
        super().__init__()
        self.model = language_model(seed)
        self.fails_at = fails_at
        self.losses = []

    def training_step(self, batch):
        if self.global_step == self.fails_at:
            raise ZeroDivisionError
        loss = self.model(**batch).loss
        self.losses.append(loss.item())
        return loss

    def validation_step(self, batch):
        self.log("held_out", self.model(**batch).loss)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Module(Steps, L.LightningModule):
    pass
