"""The job of ``nearly_full.py``, with ``stage_on_device=False``."""

from tests.gpu.role import Role
from tests.gpu.situations import nearly_full


def train(me):
    nearly_full.train(me, stage_on_device=False)


if __name__ == "__main__":
    train(Role())
