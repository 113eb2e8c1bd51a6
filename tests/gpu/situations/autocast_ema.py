"""Autocast to bfloat16, with a moving average of the weights that is passed as ``ema=``.

Each node's average must be about as good as the plain script's.
"""

import torch
from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.role import Role
from torch.nn.functional import cross_entropy
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

DECAY = 0.99


def train(me):
    model = toy.mlp().to(DEVICE)
    me.first_loss = toy.held_out_loss(model)
    optimizer, scheduler = toy.adamw(model)
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(DECAY))
    options = {"optimizer": optimizer, "scheduler": scheduler, "ema": average, "ema_decay": DECAY}
    epochs, loader = me.epochs(toy.EPOCHS, model, toy.loader(), **options)
    for _ in epochs:
        for inputs, targets in loader:
            with torch.autocast(DEVICE, dtype=torch.bfloat16):
                loss = cross_entropy(model(inputs.to(DEVICE)), targets.to(DEVICE))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            scheduler.step()
            average.update_parameters(model)
            me.report(loss)
            me.pace()
    toy.finish(me, model, ema_loss=round(toy.held_out_loss(average), 3))


if __name__ == "__main__":
    train(Role())
