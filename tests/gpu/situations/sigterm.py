"""A node with ``stop_on`` is preempted with SIGTERM in the middle of the job, and is started again.

It must exit with 143, and train again after the restart.
"""

import signal

from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.role import Role


def train(me):
    model = toy.mlp().to(DEVICE)
    toy.fit(me, model, learner_id=me.name, restart=True, stop_on=[signal.SIGTERM], stop_timeout=25)
    toy.finish(me, model)


if __name__ == "__main__":
    train(Role())
