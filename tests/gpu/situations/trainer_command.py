"""An unchanged script with the ``Trainer`` of transformers, started by ``gradientmail run``."""

from tests.gpu import text
from tests.gpu.role import Role


def train(me):
    text.fit(me, text.llama(), has_callback=False, bf16=True)


if __name__ == "__main__":
    train(Role())
