"""The contract of jobs, in mlx-lm's trainer below ``gradientmail run``."""

import signal
from contextlib import suppress
from functools import partial

import mlx.core as mx
import numpy as np
import pytest
from mlx.optimizers import SGD, linear_schedule
from mlx.utils import tree_flatten
from mlx_lm.models import llama
from mlx_lm.tuner import TrainingArgs, train
from mlx_lm.tuner.callbacks import TrainingCallback
from tests.frameworks.test_mlx_lm import SHAPE
from tests.launch.adopting import adopting
from tests.session.job.contract import EXAMPLES, RUN, JobContract

from gradientmail.integrations.launch import trainings
from gradientmail.integrations.mlx_lm import train_as_node

ROWS = [([2, 3 + row, 2, 1], 0) for row in range(EXAMPLES)]


def make_callback(script, make, kind, *arguments, **options):
    def with_mailbox(**given):
        given |= {"mailbox": script.mailbox, "callbacks": [script.events.append]}
        if script.fault:
            given |= {"poll_interval": 0.01, **script.node_options}
        return kind(**given)

    return make(with_mailbox, *arguments, **options)


class TestMlxLm(JobContract):
    early_stop_reason = "signal"  # mlx-lm has no early stopping
    has_optimizer = False

    @pytest.fixture(autouse=True)
    def _launching(self, request):
        mx.disable_compile()
        self.launch = adopting(RUN, request)

    def train(self, script):
        class Observer(TrainingCallback):
            def on_train_loss_report(self, train_info):
                script.note_step(train_info["learning_rate"])
                if script.is_spoiled:
                    model.model.norm.weight *= float("nan")
                if script.is_stopping:
                    signal.raise_signal(signal.SIGTERM)

        mx.random.seed(0)
        model = llama.Model(SHAPE)
        optimizer = SGD(linear_schedule(script.rate, 0.0, script.steps))
        args = TrainingArgs(
            batch_size=script.batch_size,
            iters=script.steps,
            steps_per_report=1,
            adapter_file=f"{script.name}/adapters.safetensors",
        )
        arguments = (model, optimizer, ROWS, None, args)
        if script.is_plain:
            train(*arguments, training_callback=Observer())
        else:
            options = [f"--set={name}={value}" for name, value in script.run_options.items()]
            options += [f"--change={name}" for name in script.node_options.get("changes", ())]
            options += ["--restart"] * script.node_options.get("restart", False)
            self.launch("--node", script.name, *options)
            with pytest.MonkeyPatch.context() as patch, suppress(SystemExit):  # after the signal
                observed = partial(make_callback, script, trainings.make_callback)
                patch.setattr(trainings, "make_callback", observed)
                train_as_node(train, *arguments, training_callback=Observer())
        return [np.array(array) for _, array in tree_flatten(model.trainable_parameters())]
