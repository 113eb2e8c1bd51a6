"""A loop over ``session.steps`` replays a CUDA graph that was captured before the session opened.

The replay in the last iteration must not leave the weights different from the run's final model.
"""

import torch
from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.graphs import CapturedStep, capturable_adamw
from tests.gpu.role import Role


def train(me):
    model = toy.mlp().to(DEVICE)
    me.first_loss = toy.held_out_loss(model)
    optimizer = capturable_adamw(model)
    replay = CapturedStep(model, optimizer)
    inputs, targets = (part.to(DEVICE) for part in toy.dataset().tensors)
    steps = range(toy.STEPS)
    if me.is_node:
        steps = me.open(model, optimizer=optimizer).steps(toy.STEPS, every=())
    for _ in steps:
        rows = torch.randint(len(inputs), (toy.BATCH,), device=DEVICE)
        me.report(replay(inputs[rows], targets[rows]))
        me.pace()
    toy.finish(me, model)


if __name__ == "__main__":
    train(Role())
