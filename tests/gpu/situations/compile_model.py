"""The model is wrapped in ``torch.compile`` before the session is made.

No node may compile more graphs than the plain script.
"""

from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.role import Role


def train(me):
    model = toy.mlp().to(DEVICE)
    toy.fit(me, model, wrapper=toy.compiled(model))
    toy.finish(me, model, graphs=toy.compiled_graphs())


if __name__ == "__main__":
    train(Role())
