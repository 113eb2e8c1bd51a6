"""The training scripts whose steps the nodes share, and their results on one machine."""

import copy
import functools
import math
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import nn
from torch.optim import SGD, Adam, AdamW, Muon, Optimizer, SparseAdam

from update_rule.cells.lion import Lion
from update_rule.cells.models import (
    Gan,
    Recommender,
    Transformer,
    convolutions,
    denoiser,
    mlp,
    narrow_mlp,
)
from update_rule.cells.ppo import Agent, Balancing
from update_rule.cells.tasks import (
    Denoising,
    FewExamples,
    Glyphs,
    Guessing,
    Imitation,
    Ratings,
    Task,
    Text,
    task_of,
)

PRETRAINING_STEPS = 2400
WARMUP = 0.03
DIVERGED = 99.0
"""The loss of a model that is not finite."""


def _adamw(model: Transformer) -> list[Optimizer]:
    return [AdamW(model.parameters(), betas=(0.9, 0.99), fused=True)]


def _muon(model: Transformer) -> list[Optimizer]:
    hidden = model.hidden_matrices()
    others = [one for one in model.parameters() if id(one) not in map(id, hidden)]
    muon = Muon(hidden, weight_decay=0.01, adjust_lr_fn="match_rms_adamw")
    return [muon, AdamW(others, betas=(0.9, 0.99), fused=True)]


def _sgd(model: nn.Module) -> list[Optimizer]:
    return [SGD(model.parameters(), momentum=0.9, weight_decay=5e-4, fused=True)]


def _lion(model: nn.Module) -> list[Optimizer]:
    return [Lion(model.parameters())]


def _adam(model: nn.Module) -> list[Optimizer]:
    return [Adam(model.parameters(), fused=True)]


def _sparse_adam(model: nn.Module) -> list[Optimizer]:
    return [SparseAdam(list(model.parameters()))]


def _adversaries(model: Gan) -> list[Optimizer]:
    networks = (model.critic, model.generator)
    return [Adam(network.parameters(), betas=(0.5, 0.999), fused=True) for network in networks]


@dataclass(frozen=True)
class Setup:
    """A model with its optimizers."""

    model: Callable[[], nn.Module]
    optimizers: Callable[..., list[Optimizer]]
    task: type[Task]
    batch: int
    best_rates: tuple[float, float]
    """One machine's best peak learning rate in a short job: for a new and a pretrained model."""
    clips: bool = False
    decays: bool = True
    """Whether the learning rate has a warmup and a cosine decay. Otherwise it is constant."""
    alternates: bool = False
    """Whether each optimizer has a loss of its own."""
    improves: bool = True
    """Whether longer training reliably gives a better model."""
    is_adjusted: bool = True
    """Whether the library gets the optimizers. In JAX, MLX and Keras it does not."""


SETUPS = {
    "adamw": Setup(Transformer, _adamw, Text, 4, (1e-2, 8e-3), clips=True),
    "muon": Setup(Transformer, _muon, Text, 4, (1e-2, 1e-2), clips=True),
    "sgd": Setup(Transformer, _sgd, Text, 4, (0.06, 0.06)),
    "mlp": Setup(mlp, _sgd, Glyphs, 64, (0.1, 0.05)),
    "conv": Setup(convolutions, _sgd, Glyphs, 32, (0.24, 0.24)),
    "lion": Setup(Transformer, _lion, Text, 4, (1.2e-3, 1.2e-3), clips=True),
    "unscaled": Setup(Transformer, _adamw, Text, 4, (1e-2, 8e-3), clips=True, is_adjusted=False),
    "recommender": Setup(Recommender, _sparse_adam, Ratings, 256, (0.04, 0.04)),
    "denoiser": Setup(denoiser, _adam, Denoising, 32, (8e-3, 8e-3)),
    "policy": Setup(mlp, _adam, Guessing, 32, (2e-3, 4e-3), clips=True),
    "ppo": Setup(Agent, _adam, Balancing, 128, (2e-3, 2e-3), clips=True, improves=False),
    "few": Setup(narrow_mlp, _adam, FewExamples, 48, (1e-3, 1e-3), decays=False, improves=False),
    "gan": Setup(
        Gan,
        _adversaries,
        Imitation,
        64,
        (2e-3, 2e-3),
        decays=False,
        alternates=True,
        improves=False,
    ),
}


@dataclass(frozen=True)
class Script:
    """A training loop."""

    setup: str
    is_pretrained: bool
    rate: float
    steps: int
    seed: int = 0
    """Decides the batches. All seeds start from the same weights."""
    is_pretraining: bool = False

    def __str__(self) -> str:
        start = "pretrained" if self.is_pretrained else "new"
        return f"{self.setup} {start} rate={self.rate:g} steps={self.steps} seed={self.seed}"

    def rate_at(self, step: float) -> float:
        """The learning rate after this many of the script's steps."""
        if not SETUPS[self.setup].decays:
            return self.rate
        warmup = min((step + 1) / (WARMUP * self.steps), 1)
        return self.rate * warmup * (1 + math.cos(math.pi * step / self.steps)) / 2

    def initial_model(self) -> nn.Module:
        """A new model, or a pretrained one. A pretrained classifier gets a new head."""
        torch.manual_seed(int(self.is_pretraining))
        model = SETUPS[self.setup].model()
        if not self.is_pretrained:
            return model
        if isinstance(model, Transformer):
            return copy.deepcopy(_pretrained("adamw"))
        base = copy.deepcopy(_pretrained(self.setup))
        base[-1] = model[-1]
        return base

    def batches(self) -> torch.Generator:
        """The source of the script's batches."""
        return torch.Generator().manual_seed(100 + self.seed)


class Trainer:
    """One machine's model and optimizers."""

    def __init__(self, script: Script, batches: torch.Generator) -> None:
        self._setup = SETUPS[script.setup]
        self._task = task_of(self._setup.task, for_pretraining=script.is_pretraining)
        self._batches = batches
        self.model = script.initial_model()
        self._parameters = list(self.model.parameters())
        self.optimizers = self._setup.optimizers(self.model)
        for optimizer in self.optimizers:
            optimizer.param_groups[0]["lr"] = script.rate

    def step(self, rate: float, machines: int = 1) -> None:
        """Train on the batches of this many machines at once."""
        setup = self._setup
        turns = [[one] for one in self.optimizers] if setup.alternates else [self.optimizers]
        losses = self._task.losses(self.model, machines * setup.batch, self._batches)
        for loss, optimizers in zip(losses, turns, strict=True):
            self.model.zero_grad()
            loss.backward()
            if setup.clips:
                nn.utils.clip_grad_norm_(self._parameters, 1.0, foreach=True)
            for optimizer in optimizers:
                optimizer.param_groups[0]["lr"] = rate
                optimizer.step()

    @torch.no_grad()
    def loss(self) -> float:
        """The validation loss."""
        loss = float(self._task.validate(self.model))
        return round(loss, 4) if loss < DIVERGED else DIVERGED


def train_alone(script: Script, machines: int = 1, factor: float = 1.0) -> Trainer:
    """Run the script. Several ``machines`` are data parallel, at ``factor`` times its rate."""
    trainer = Trainer(script, script.batches())
    for step in range(0, script.steps, machines):
        trainer.step(factor * script.rate_at(step + (machines - 1) / 2), machines)
    return trainer


@functools.cache
def _pretrained(setup: str) -> nn.Module:
    rate, _ = SETUPS[setup].best_rates
    script = Script(setup, False, rate / 2, PRETRAINING_STEPS, is_pretraining=True)
    return train_alone(script).model
