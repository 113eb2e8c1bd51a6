"""The baseline: the steps that one machine needs to reach a loss. Runs are cached in ~/.cache."""

import functools
import hashlib
import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

LONGEST = 64_000


@dataclass(frozen=True)
class Task:
    """A model and its optimizer."""

    module: str
    """The name of the module that has the task's ``Trainer`` and ``texts``."""
    batch: int
    rates: tuple[float, ...]
    """Peaks of the learning rate. One machine gets the best for each length of run."""
    muon: bool = False
    is_shallow: bool = False
    """Whether the model has only a few matrices, and so needs ``shapes.as_deep_model``."""

    @property
    def fleet_rate(self) -> float:
        """The peak learning rate of a fleet's nodes: the middle one of ``rates``."""
        return self.rates[len(self.rates) // 2]

    def trainer(self, seed: int, machines: int = 1, **options: Any) -> Any:
        """A new model, which takes the batches of so many machines at once."""
        if self.muon:
            options["muon"] = True
        return import_module(self.module).Trainer(seed, machines * self.batch, **options)


TASKS = {
    "small": Task("pretraining.numpy_model", batch=32, rates=(0.005, 0.01, 0.02), is_shallow=True),
    "adamw": Task("planning.transformer", batch=8, rates=(0.003,)),
    "muon": Task("planning.transformer", batch=8, rates=(0.003,), muon=True),
}


def rate(step: float, steps: int, peak: float) -> float:
    """The learning rate at ``step``: a warmup of 50 steps, and a cosine."""
    warmup = min((step + 1) / 50, 1)
    return peak / 2 * warmup * (1 + math.cos(math.pi * step / steps))


@functools.cache
def _folder(task: Task) -> Path:
    """The folder of a task's cached losses. It is named by the code and the text, to stay fresh."""
    module = import_module(task.module)
    code = b"".join(Path(file).read_bytes() for file in (module.__file__, __file__))
    digest = hashlib.sha256(code + module.texts()[0].tobytes() + repr(task).encode()).hexdigest()
    return Path.home() / ".cache" / "gradientmail-benchmarks" / digest[:16]


@functools.cache
def loss_alone(task: Task, steps: int, peak: float, machines: int = 1) -> float:
    """The held-out loss after a whole schedule of ``steps``; with ``machines``, data parallel."""
    file = _folder(task) / f"{steps}-{peak}-{machines}"
    with suppress(OSError, ValueError):
        return float(file.read_text())
    trainer = task.trainer(0, machines)
    for step in range(steps):
        trainer.step(rate(step, steps, peak))
    loss = trainer.held_out_loss()
    with suppress(OSError):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(repr(loss))
    return loss


def steps_alone(loss: float, peaks: Sequence[float] = (), task: Task = TASKS["small"]) -> float:
    """The length of the run that ends at ``loss``, interpolated; ``LONGEST`` at most."""

    def best(steps: int) -> float:
        return min(loss_alone(task, steps, peak) for peak in peaks or task.rates)

    steps = 125
    while best(2 * steps) > loss:
        steps *= 2
        if steps >= LONGEST:
            return LONGEST
    share_of_doubling = (best(steps) - loss) / (best(steps) - best(2 * steps))
    return steps * 2**share_of_doubling


def data_parallel_speedup(task: Task, machines: int, steps: int) -> float:
    """The speedup of data parallelism on a free link, with the fleet's rate or a higher one."""
    peaks = (peak for peak in task.rates if peak >= task.fleet_rate)
    loss = min(loss_alone(task, steps, peak, machines) for peak in peaks)
    return steps_alone(loss, task.rates, task) / steps
