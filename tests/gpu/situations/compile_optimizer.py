"""The optimizer's step is compiled, and its learning rate is a tensor that a scheduler lowers.

A node's last learning rate must be about the plain script's. It may compile two more graphs, since
the session changes the momentum when it finds another node.
"""

import torch
from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.role import Role
from torch.nn.functional import cross_entropy


def train(me):
    model = toy.mlp().to(DEVICE)
    me.first_loss = toy.held_out_loss(model)
    optimizer, scheduler = toy.adamw(model, lr=torch.tensor(toy.RATE))

    @toy.compiled
    def step():
        optimizer.step()

    options = {"optimizer": optimizer, "scheduler": scheduler}
    epochs, loader = me.epochs(toy.EPOCHS, model, toy.loader(), **options)
    for _ in epochs:
        for inputs, targets in loader:
            optimizer.zero_grad()
            cross_entropy(model(inputs.to(DEVICE)), targets.to(DEVICE)).backward()
            step()
            scheduler.step()
            me.pace()
    rate = float(optimizer.param_groups[0]["lr"]) / toy.RATE
    toy.finish(me, model, graphs=toy.compiled_graphs(), rate=round(rate, 3))


if __name__ == "__main__":
    train(Role())
