"""The whole step is a CUDA graph that is captured before the session opens."""

from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.graphs import CapturedStep, capturable_adamw
from tests.gpu.role import Role


def train(me):
    model = toy.mlp().to(DEVICE)
    me.first_loss = toy.held_out_loss(model)
    optimizer = capturable_adamw(model)
    replay = CapturedStep(model, optimizer)
    epochs, loader = me.epochs(toy.EPOCHS, model, toy.loader(), optimizer=optimizer)
    for _ in epochs:
        for inputs, targets in loader:
            me.report(replay(inputs, targets))
            me.pace()
    toy.finish(me, model)


if __name__ == "__main__":
    train(Role())
