"""The parts of an ordinary training script, whose steps never wait for the GPU."""

import math
import time
from collections.abc import Iterator
from functools import partial
from statistics import fmean

import numpy as np
import torch
from torch import Tensor

import gradientmail as gm
from gpu.model import Gpt
from gpu.task import Task
from gradientmail.backend import NumpyBackend
from gradientmail.events import Callback, log_events

MAILBOX = "run"
"""The run's folder, in the working folder that the processes share."""
RANDOM_TOKENS = 4_000_000
HELD_OUT_BATCHES = 32


class Training:
    """A new model with its data and optimizer. On a GPU it is compiled, and runs in bfloat16."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self._is_cuda = task.device == "cuda"
        torch.manual_seed(task.seed)
        with torch.device(task.device):
            self.model = Gpt(task.shape)
            self._offsets = torch.arange(task.shape.context + 1)
        if task.weights:
            self.model.load_state_dict(torch.load(task.weights))
        tokens = _tokens_of(task).to(task.device)
        self._held_out, self._train = tokens.tensor_split([len(tokens) // 40])
        self.optimizers = [_optimizer_of(self.model, task)]
        self._schedulers = []

    def compile(self) -> None:
        """On a GPU, let the next step compile the model."""
        if self._is_cuda:
            self.model.compile_parts()

    def warm_up(self) -> None:
        """Compile the model by one backward pass, which leaves its weights as they are."""
        self.compile()
        self._backward()
        self.model.zero_grad()

    def schedule(self, steps: int) -> None:
        """Let the learning rate rise linearly, and then fall to 0 at the end of ``steps``."""
        factor = partial(self._rate_factor, steps=steps)
        schedule = torch.optim.lr_scheduler.LambdaLR
        self._schedulers = [schedule(optimizer, factor) for optimizer in self.optimizers]

    def set_rate(self, step: int) -> None:
        """Set the learning rate of one of the task's steps, in place of ``schedule``."""
        for optimizer in self.optimizers:
            for group in optimizer.param_groups:
                group["lr"] = self._task.lr * self._rate_factor(step, self._task.steps)

    def _rate_factor(self, step: int, steps: int) -> float:
        warmup = max(self._task.warmup * steps, 1)
        return min((step + 1) / warmup, (steps - step) / (steps - warmup + 1))

    def steps_as_node(self, steps: int, *callbacks: Callback) -> Iterator[int]:
        """Join a job of ``steps``, yield step numbers for the task's ``seconds``, and leave."""
        self.schedule(steps)
        options = dict(self._task.options)
        if self._task.uses_numpy:
            options["backend"] = NumpyBackend()
        session = gm.Session(
            self.model,
            MAILBOX,
            optimizer=self.optimizers,
            scheduler=self._schedulers,
            learner_id=self._task.name,
            callbacks=[log_events, *callbacks],
            **options,
        )
        deadline = math.inf
        with session:
            for number in session.steps(steps, every=()):
                yield number
                deadline = min(deadline, time.monotonic() + self._task.seconds)
                if time.monotonic() > deadline:
                    break

    def step(self) -> None:
        """Train on random windows of the training tokens."""
        self._backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.step_optimizers()
        self.model.zero_grad()

    def step_optimizers(self) -> None:
        """Step the optimizers and schedulers. Without gradients, no weight or state changes."""
        for optimizer in self.optimizers:
            optimizer.step()
        for scheduler in self._schedulers:
            scheduler.step()

    def held_out_loss(self) -> float:
        """Return the loss on other tokens. Gradients stay on, to reuse the compiled graphs."""
        last = len(self._held_out) - len(self._offsets)
        count = HELD_OUT_BATCHES * self._task.batch
        batches = (torch.arange(count) * last // count).split(self._task.batch)
        return fmean(self._loss_at(self._held_out, starts).item() for starts in batches)

    def _backward(self) -> None:
        for _ in range(self._task.accumulation):
            starts = torch.randint(len(self._train) - len(self._offsets), (self._task.batch,))
            loss = self._loss_at(self._train, starts) / self._task.accumulation
            loss.backward()

    def _loss_at(self, tokens: Tensor, starts: Tensor) -> Tensor:
        if self._is_cuda:
            starts = starts.pin_memory().to("cuda", non_blocking=True)
        windows = tokens[starts[:, None] + self._offsets].long()
        with torch.autocast(self._task.device, dtype=torch.bfloat16, enabled=self._is_cuda):
            return self.model(windows)


def _tokens_of(task: Task) -> Tensor:
    if task.tokens is None:
        return torch.randint(task.shape.vocabulary, (RANDOM_TOKENS,), dtype=torch.int32)
    return torch.from_numpy(np.load(task.tokens))


def _optimizer_of(model: Gpt, task: Task) -> torch.optim.Optimizer:
    matrices = [weight for weight in model.parameters() if weight.dim() == 2]
    vectors = [weight for weight in model.parameters() if weight.dim() < 2]
    groups = [{"params": matrices, "weight_decay": 0.1}, {"params": vectors, "weight_decay": 0.0}]
    return torch.optim.AdamW(groups, lr=task.lr, betas=(0.9, 0.95), fused=True)
