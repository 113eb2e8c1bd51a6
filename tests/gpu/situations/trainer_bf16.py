"""The ``Trainer`` of transformers with the callback, ``bf16=True`` and gradient checkpointing."""

from tests.gpu import text
from tests.gpu.role import Role


def train(me):
    text.fit(me, text.llama(), bf16=True, gradient_checkpointing=True)


if __name__ == "__main__":
    train(Role())
