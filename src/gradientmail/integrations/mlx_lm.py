"""Runs mlx-lm's ``train`` as a node. The import hook of ``gradientmail run`` calls this module.

``train`` asks for the next batch after each step, so the iterator over its batches reports the
steps to the session.
"""

import copy
import inspect
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import mlx.core as mx
from mlx.optimizers import Adam, Lion, MultiOptimizer
from mlx.utils import tree_flatten
from mlx_lm.tuner.callbacks import TrainingCallback
from mlx_lm.tuner.dora import DoRALinear
from mlx_lm.tuner.lora import LoRALinear
from mlx_lm.tuner.trainer import evaluate

from gradientmail.events.reporting import STORY, logger
from gradientmail.features.admission.jobs import Job
from gradientmail.features.job.stop_reasons import StopReason
from gradientmail.features.sharding.catalog import DataDescription
from gradientmail.features.sharding.contents import digest
from gradientmail.features.sharding.fingerprint import of_examples
from gradientmail.features.sharding.generators import RandomScope, global_generators
from gradientmail.features.sharding.probe import spread
from gradientmail.integrations.common.own_limit import fail_at_own_limit
from gradientmail.integrations.common.planned_session import (
    PlannedSession,
    TotalSamples,
    statement_of,
    with_total,
)
from gradientmail.integrations.common.sweep import Sweep
from gradientmail.integrations.common.trainer_reports import pass_evaluation
from gradientmail.integrations.launch import trainings
from gradientmail.session.job.plan import JobPlan

FACTOR = "gradientmail_rate_factor"
"""A key in the optimizer's state. The compiled step would not see a change of anything else."""


def train_as_node(train: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    """Call ``train`` in a session, then save and validate the run's newest commit."""
    if mx.distributed.init().size() > 1:
        raise ValueError("a node of MLX is one process: start the command without mlx.launch")
    call = inspect.signature(train).bind(*args, **kwargs)
    call.apply_defaults()
    stop_on = trainings.stop_signals()
    trainings.begin(stop_on)
    training = trainings.make_callback(_Training, stop_on, given=call.arguments)
    with training.session:
        train(**call.arguments | {"iterate_batches": training.feed, "training_callback": training})
        training.end_batch()  # ``train`` asks for none after its last
    training.save_and_validate()
    fail_at_own_limit(training.session)
    run_state = training.session.job.worker.run_state
    trainings.end(run_state.signal, is_stopped=run_state.stop_reason is StopReason.STOPPED)


class _Training(TrainingCallback):
    """Opens the session for one call of mlx-lm's ``train``, shards its data and counts its steps.

    ``given`` holds the arguments of that call.
    """

    def __init__(
        self,
        given: dict[str, Any],
        mailbox: object,
        total_samples: TotalSamples,
        count: str,
        deal: bool | str,
        sweep: Sweep | None = None,
        **options: Any,
    ) -> None:
        self._given = given
        self._args = args = given["args"]
        self._deal = deal
        self._callback = given["training_callback"] or TrainingCallback()
        # The order of the data follows the script's seed, before the session shifts that.
        self._order = RandomScope(global_generators() if deal else [])
        self._batch: Any = None
        """The batch that is given out, and not yet counted."""
        self._batches = 0
        self._samples = 0
        """The samples in the batches since the last step."""
        self._loss: float | None = None
        optimizer = given["optimizer"]
        is_multiple = isinstance(optimizer, MultiOptimizer)
        self._optimizers = optimizer.optimizers if is_multiple else [optimizer]
        self._plan = JobPlan(
            count="trainer" if total_samples else count,
            steps=args.iters // args.grad_accumulation_steps,
            step_samples=args.batch_size * args.grad_accumulation_steps,
        )
        statement = statement_of(self._job(), self._plan, self._fingerprint)
        joining = nullcontext()
        if sweep is not None:
            trial = sweep.trial_for(statement.describe(1, True), options)
            mailbox = sweep.mailbox_at(trial.address)
            options["restart"] = options.get("restart") or trial.restart
            joining = sweep.joining(trial)
        with joining:
            options = with_total(options, total_samples)
            self.session = PlannedSession(
                given["model"], mailbox, options, self._plan, statement=statement
            )
        for part in self._optimizers:
            _scale_rate(part)
        self._follow_run()

    def _job(self) -> Job:
        """Describe the optimizers, their rates and the adapters."""
        settings = {"optimizers": str([type(each).__name__ for each in self._optimizers])}
        rates = [
            _rate_at(optimizer, step)
            for optimizer in self._optimizers
            for step in spread(range(int(self._plan.steps) or 1))
        ]
        settings["peak_lr"] = max(rates, key=float)
        # With another batch size, a job has another schedule.
        settings[f"lr.{self._plan.step_samples}"] = f"the schedule {digest(repr(rates))[:8]}"
        for name, module in self._given["model"].named_modules():
            if isinstance(module, LoRALinear | DoRALinear):
                settings[f"{name}.scale"] = f"{module.scale:g}"
        batching = (self._args.batch_size, self._args.grad_accumulation_steps, 1)
        return Job(settings=settings, batching=batching)

    def _fingerprint(self, _ranks: int) -> dict[str, DataDescription]:
        name = self._deal if isinstance(self._deal, str) else ""
        data = replace(of_examples(self._given["train_dataset"]), name=name)
        return {name: data} if self._deal else {}

    def feed(self, **options: Any) -> Iterator[Any]:
        """Stand in for ``iterate_batches``. Only the training's batches ``loop``."""
        batches = self._given["iterate_batches"](**options)
        return self._dealt(batches) if options.get("loop") else batches

    def _dealt(self, batches: Iterator[Any]) -> Iterator[Any]:
        def draw() -> Any:
            with self._order.entered():  # or each node's validations would change its next epoch
                return next(batches, None)

        for batch in self.session.batches(iter(draw, None), deal=self._deal):
            self._batch = batch
            yield batch
            self.end_batch()

    def end_batch(self) -> None:
        """Count the batch that was given out last, and the optimizer's step if it has made one."""
        if self._batch is None:
            return
        if self.session.job.count == "auto":
            offsets, lengths = self._batch[1].T
            self._samples += max((lengths - offsets).sum().item(), 1)
        else:
            self._samples += self._args.batch_size
        self._batch = None
        self._batches += 1
        if self._batches % self._args.grad_accumulation_steps == 0:
            self.session.count_step(self._samples, self._loss)
            self._samples = 0
            self._loss = None
            self._follow_run()

    def _follow_run(self) -> None:
        """Give the next step the run's factor, and its place in the schedule."""
        job = self.session.job
        planned = int(self._plan.steps)
        for optimizer in self._optimizers:
            optimizer.state[FACTOR] = mx.array(self.session.rate_factor, mx.float32)
            if job.has_end(planned):
                reached = job.reached(planned)
                optimizer.state["step"] = mx.array(min(reached, planned - 1), mx.uint64)

    def on_train_loss_report(self, train_info: dict[str, Any]) -> None:
        """Keep the loss for the next step."""
        self._loss = train_info["train_loss"]
        self._callback.on_train_loss_report(train_info)

    def on_val_loss_report(self, val_info: dict[str, Any]) -> None:
        """Pass the validation on to the run."""
        pass_evaluation(self.session, {"val_loss": val_info["val_loss"]})
        self._callback.on_val_loss_report(val_info)

    def save_and_validate(self) -> None:
        """Replace the file of ``train``, which has this node's own weights, with the commit."""
        given = self._given
        args = self._args
        model = given["model"]
        weights = dict(tree_flatten(model.trainable_parameters()))
        mx.save_safetensors(str(args.adapter_file), weights)
        if self.session.stop_signal or not given["val_dataset"]:
            return
        loss = evaluate(
            model,
            given["val_dataset"],
            args.batch_size,
            args.val_batches,
            args.max_seq_length,
            loss=given["loss"],
            iterate_batches=given["iterate_batches"],
        )
        model.train()
        pass_evaluation(self.session, {"val_loss": loss})
        logger.log(STORY, "saved the run's model in %s; val_loss %.3f", args.adapter_file, loss)


def _rate_at(optimizer: Any, step: int) -> str:
    """The rate of the optimizer's schedule at ``step``, in as many digits as machines agree on."""
    idle = copy.deepcopy(optimizer)
    idle.state["step"] = mx.array(step, mx.uint64)
    idle.apply_gradients({}, {})
    return f"{float(idle.state.get('learning_rate', 0)):.3g}"


def _scale_rate(optimizer: Any) -> None:
    """Let each update apply the state's ``FACTOR``: a higher rate, and a shorter momentum."""

    def scaled(gradient: Any, parameter: Any, state: dict[str, Any]) -> Any:
        factor = optimizer.state[FACTOR]
        view = copy.copy(optimizer)  # so that the schedule and the log keep the script's values
        view.state = dict(optimizer.state)
        if "learning_rate" in view.state:
            view.learning_rate = optimizer.learning_rate * factor
        if isinstance(optimizer, Adam | Lion):
            first, second = optimizer.betas
            view.betas = [(first ** mx.maximum(factor, 1) ** 2).astype(gradient.dtype), second]
        return type(optimizer).apply_single(view, gradient, parameter, state)

    optimizer.apply_single = scaled
