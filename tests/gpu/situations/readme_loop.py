"""The README's loop in float32."""

from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.role import Role


def train(me):
    model = toy.mlp().to(DEVICE)
    toy.fit(me, model)
    toy.finish(me, model)


if __name__ == "__main__":
    train(Role())
