"""Autocast to float16, with gradient clipping and a ``GradScaler`` whose scale starts too high.

The scaler must skip the first steps.
"""

import math

import torch
from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.role import Role
from torch.nn.functional import cross_entropy

FIRST_SCALE = 2.0**26


def train(me):
    model = toy.mlp().to(DEVICE)
    me.first_loss = toy.held_out_loss(model)
    optimizer, scheduler = toy.adamw(model)
    scaler = torch.amp.GradScaler(DEVICE, init_scale=FIRST_SCALE)
    options = {"optimizer": optimizer, "scheduler": scheduler}
    epochs, loader = me.epochs(toy.EPOCHS, model, toy.loader(), **options)
    for _ in epochs:
        for inputs, targets in loader:
            with torch.autocast(DEVICE, dtype=torch.float16):
                loss = cross_entropy(model(inputs.to(DEVICE)), targets.to(DEVICE))
            optimizer.zero_grad()
            scaler.scale(loss).backward()
            scaler.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            me.report(loss)
            me.pace()
    toy.finish(me, model, halvings=round(math.log2(FIRST_SCALE / scaler.get_scale())))


if __name__ == "__main__":
    train(Role())
