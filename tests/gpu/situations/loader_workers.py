"""A ``DataLoader`` with pinned memory forks its workers in each epoch, while CUDA is in use."""

from tests.gpu import toy
from tests.gpu.device import DEVICE, IS_CUDA
from tests.gpu.role import Role


def train(me):
    model = toy.mlp().to(DEVICE)
    loader = toy.loader(num_workers=2, multiprocessing_context="fork", pin_memory=IS_CUDA)
    toy.fit(me, model, batches=loader)
    toy.finish(me, model)


if __name__ == "__main__":
    train(Role())
