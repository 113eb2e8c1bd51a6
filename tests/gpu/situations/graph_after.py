"""The whole step is a CUDA graph that is captured inside the loop, and again every 40 steps.

The session's threads use the GPU meanwhile. A script does this if it warms up on real batches, or
meets new shapes.
"""

from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.graphs import CapturedStep, capturable_adamw
from tests.gpu.role import Role


def train(me):
    model = toy.mlp().to(DEVICE)
    me.first_loss = toy.held_out_loss(model)
    optimizer = capturable_adamw(model)
    replay = None
    epochs, loader = me.epochs(toy.EPOCHS, model, toy.loader(), optimizer=optimizer)
    for _ in epochs:
        for batch in loader:
            inputs, targets = (part.to(DEVICE) for part in batch)
            if me.steps % 40 == 10:
                print("capturing at step", me.steps)
                replay = CapturedStep(model, optimizer, warm_up=False)
            if replay:
                me.report(replay(inputs, targets))
            else:
                me.report(toy.train_step(model, optimizer, inputs, targets))
            me.pace()
    toy.finish(me, model)


if __name__ == "__main__":
    train(Role())
