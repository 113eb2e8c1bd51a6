"""The weights and the optimizer's state are in bfloat16."""

import torch
from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.role import Role


def train(me):
    model = toy.mlp(width=2304).to(DEVICE, torch.bfloat16)
    toy.fit(me, model)
    toy.finish(me, model)


if __name__ == "__main__":
    train(Role())
