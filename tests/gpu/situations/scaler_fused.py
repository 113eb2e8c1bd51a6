"""Fused AdamW with a ``GradScaler`` that grows quickly, so that steps overflow throughout the job.

A fused optimizer is called in such a step too, and skips it on the device.
"""

import torch
from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.role import Role
from torch.nn.functional import cross_entropy


def train(me):
    model = toy.mlp().to(DEVICE)
    me.first_loss = toy.held_out_loss(model)
    optimizer, scheduler = toy.adamw(model, fused=True)
    scaler = torch.amp.GradScaler(DEVICE, init_scale=2.0**20, growth_interval=15)
    options = {"optimizer": optimizer, "scheduler": scheduler}
    epochs, loader = me.epochs(toy.EPOCHS, model, toy.loader(), **options)
    for _ in epochs:
        for inputs, targets in loader:
            with torch.autocast(DEVICE, dtype=torch.float16):
                loss = cross_entropy(model(inputs.to(DEVICE)), targets.to(DEVICE))
            optimizer.zero_grad()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            me.report(loss)
            me.pace()
    applied = int(optimizer.state[next(model.parameters())]["step"])
    toy.finish(me, model, overflows=me.steps - applied)


if __name__ == "__main__":
    train(Role())
