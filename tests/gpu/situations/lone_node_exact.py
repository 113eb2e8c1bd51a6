"""The manual's check of a ported script: one node, no shuffling, and no quantization.

The node must end with the plain script's weights, up to rounding.
"""

import torch
from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.role import Role

import gradientmail as gm


def train(me):
    torch.use_deterministic_algorithms(True, warn_only=True)
    model = toy.mlp().to(DEVICE)
    algorithm = gm.DiLoCo.auto(delta_dtype="F32", commit_dtype=None)
    toy.fit(me, model, batches=toy.loader(shuffle=False), algorithm=algorithm)
    toy.finish(me, model)


if __name__ == "__main__":
    train(Role())
