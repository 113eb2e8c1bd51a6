"""One node trains on the GPU, and a slower one on the CPU.

Both must end with the same bits, although their arithmetic differs.
"""

from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.role import Role


def train(me):
    device = "cpu" if me.name == "b" else DEVICE
    model = toy.mlp(width=1536).to(device)
    toy.fit(me, model, device=device)
    toy.finish(me, model)


if __name__ == "__main__":
    train(Role())
