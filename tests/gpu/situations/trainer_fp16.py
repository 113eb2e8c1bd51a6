"""The ``Trainer`` of transformers with the callback and ``fp16=True``, so with a ``GradScaler``."""

from tests.gpu import text
from tests.gpu.device import IS_CUDA
from tests.gpu.role import Role


def train(me):
    text.fit(me, text.llama(), fp16=IS_CUDA)


if __name__ == "__main__":
    train(Role())
