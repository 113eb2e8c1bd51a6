"""The aggregator is killed with SIGKILL in the middle of the job, and is started again.

The restarted node must train again.
"""

from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.role import Role

from gradientmail.events import RoundCommitted, log_events


def train(me):
    def note_aggregator(event):
        if isinstance(event, RoundCommitted):
            with (me.folder / "aggregators").open("a") as file:
                print(me.name, file=file)

    model = toy.mlp().to(DEVICE)
    toy.fit(me, model, learner_id=me.name, restart=True, callbacks=[log_events, note_aggregator])
    toy.finish(me, model)


if __name__ == "__main__":
    train(Role())
