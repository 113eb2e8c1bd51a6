"""The model is moved to the GPU after the session is made, but before the loop begins."""

from tests.gpu import toy
from tests.gpu.device import DEVICE, IS_CUDA
from tests.gpu.role import Role


def train(me):
    model = toy.mlp()
    me.first_loss = toy.held_out_loss(model)
    optimizer, scheduler = toy.adamw(model)
    options = {"optimizer": optimizer, "scheduler": scheduler}
    epochs, loader = me.epochs(toy.EPOCHS, model, toy.loader(), **options)
    model.to(DEVICE)
    if not IS_CUDA:  # new storage stands in for the move
        for weight in model.parameters():
            weight.data = weight.data.clone()
    for _ in epochs:
        for inputs, targets in loader:
            toy.train_step(model, optimizer, inputs.to(DEVICE), targets.to(DEVICE))
            scheduler.step()
            me.pace()
    toy.finish(me, model)


if __name__ == "__main__":
    train(Role())
