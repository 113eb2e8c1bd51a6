"""The first layer stays on the CPU, as a large embedding would, and the rest is on the GPU.

Each layer must stay on its device.
"""

from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.role import Role


def train(me):
    model = toy.mlp()
    model[1:].to(DEVICE)
    model[0].register_forward_pre_hook(lambda _, inputs: inputs[0].cpu())
    model[0].register_forward_hook(lambda _, inputs, outputs: outputs.to(DEVICE))
    devices = [weight.device for weight in model.parameters()]
    toy.fit(me, model)
    assert devices == [weight.device for weight in model.parameters()], "a layer has moved"
    toy.finish(me, model)


if __name__ == "__main__":
    train(Role())
