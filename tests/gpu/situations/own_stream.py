"""The whole loop runs on a CUDA stream of the script's own.

Each forward pass keeps the device busy for a while, so that a copy on another stream would race.
"""

import torch
from tests.gpu import toy
from tests.gpu.device import DEVICE, IS_CUDA
from tests.gpu.role import Role

BUSY_CYCLES = 4_000_000


def train(me):
    streams = torch.get_device_module(DEVICE)
    with streams.stream(streams.Stream()):
        model = toy.mlp().to(DEVICE)
        if IS_CUDA:
            model.register_forward_pre_hook(lambda *_: torch.cuda._sleep(BUSY_CYCLES))
        toy.fit(me, model, batches=toy.loader(pin_memory=IS_CUDA))
        toy.finish(me, model)


if __name__ == "__main__":
    train(Role())
