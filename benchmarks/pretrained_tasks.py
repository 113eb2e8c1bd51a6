"""The models and data of ``pretrained.py``. All data is the text of Python's standard library.

To save time, the pretrained models keep only those rows of their vocabulary that the data uses.
"""

import copy
import functools
import math
import random
import sysconfig
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

MODULES = 24


@dataclass(frozen=True)
class Task:
    """A model before training, and its data. The first ``held_out`` rows are for testing."""

    model: nn.Module
    logits: Callable[[nn.Module, Tensor], Tensor]
    inputs: Tensor
    targets: Tensor
    held_out: int
    steps: int
    batch: int
    rate: float
    dtype: torch.dtype = torch.float32

    def loss(self, model: nn.Module, rows: Tensor) -> Tensor:
        """The mean cross entropy of these rows."""
        logits = self.logits(model, self.inputs[rows])
        return cross_entropy(logits.flatten(0, -2), self.targets[rows].flatten())


@functools.cache
def lines() -> tuple[list[str], Tensor]:
    """Distinct long lines of the largest modules, shuffled, and the number of each one's module."""
    files = Path(sysconfig.get_path("stdlib")).glob("*.py")
    largest = sorted(files, key=lambda path: -path.stat().st_size)[:MODULES]
    modules = {
        line: number
        for number, path in enumerate(largest)
        for line in map(str.strip, path.read_text("utf-8").splitlines())
        if len(line) > 40
    }
    texts = random.Random(0).sample(list(modules), len(modules))
    return texts, torch.tensor([modules[line] for line in texts])


def _minilm(labels: int) -> tuple[nn.Module, Tensor]:
    """MiniLM with a new classifier, and 12 tokens of each line."""
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    name = "sentence-transformers/all-MiniLM-L6-v2"
    tokens = AutoTokenizer.from_pretrained(name)(
        lines()[0][:2000], max_length=12, truncation=True, padding=True
    )
    used, inputs = torch.tensor(tokens.input_ids).unique(return_inverse=True)
    model = AutoModelForSequenceClassification.from_pretrained(name, num_labels=labels)
    table = model.get_input_embeddings().weight.detach()[used]
    model.set_input_embeddings(nn.Embedding.from_pretrained(table, freeze=False))
    return model, inputs


def _classify(model: nn.Module, x: Tensor) -> Tensor:
    return model(x, attention_mask=x > 0).logits


def encoder() -> Task:
    """All of MiniLM learns from which module a line comes."""
    model, inputs = _minilm(MODULES)
    return Task(model, _classify, inputs, lines()[1], held_out=500, steps=240, batch=4, rate=2e-4)


def reward() -> Task:
    """All of MiniLM, as a reward model, learns to prefer a line to its tokens in a wrong order."""
    model, chosen = _minilm(1)
    rejected, draw = chosen.clone(), random.Random(0)
    for row in rejected:
        start = draw.randrange(1, 8)
        row[start : start + 4] = row[start : start + 4].flip(0)

    def logits(model: nn.Module, x: Tensor) -> Tensor:
        return _classify(model, x.flatten(0, 1)).view(-1, 2)

    pairs, better = torch.stack([chosen, rejected], 1), torch.zeros(len(chosen), dtype=torch.long)
    return Task(model, logits, pairs, better, held_out=300, steps=160, batch=2, rate=5e-5)


def whole() -> Task:
    """All blocks of distilgpt2 learn to continue the lines."""
    from transformers import AutoModel, AutoTokenizer

    name = "distilbert/distilgpt2"
    tokens = AutoTokenizer.from_pretrained(name)(lines()[0][:2000]).input_ids
    rows = torch.tensor([line[:13] for line in tokens if len(line) >= 13])
    used, rows = rows.unique(return_inverse=True)
    model = AutoModel.from_pretrained(name).requires_grad_(False)
    table = model.get_input_embeddings().weight[used]
    model.set_input_embeddings(nn.Embedding.from_pretrained(table))
    model.h.requires_grad_(True)

    def logits(model: nn.Module, x: Tensor) -> Tensor:
        return model(x, use_cache=False).last_hidden_state @ table.T

    inputs, targets = rows[:, :-1], rows[:, 1:]
    return Task(model, logits, inputs, targets, held_out=150, steps=128, batch=2, rate=5e-5)


def bfloat16() -> Task:
    """The same, with parameters that are rounded to bfloat16 after every step."""
    return replace(whole(), dtype=torch.bfloat16)


def lora() -> Task:
    """The same for adapters of rank 8."""
    from peft import LoraConfig, get_peft_model

    task = whole()
    adapters = LoraConfig(r=8, lora_alpha=16, target_modules=["c_attn"], fan_in_fan_out=True)
    model = get_peft_model(cast("Any", task.model), adapters).eval()
    return replace(task, model=model, steps=160, rate=3e-3)


def convolutions() -> Task:
    """A new network with batch norm learns the encoder's task from the lines' first 40 bytes."""
    texts, modules = lines()
    inputs = torch.tensor([list(line.encode()[:40]) for line in texts]) % 128
    layers: list[nn.Module] = []
    for before, after in ((16, 48), (48, 48), (48, 96)):
        convolution = nn.Conv1d(before, after, 3, bias=False)
        layers += [convolution, nn.BatchNorm1d(after), nn.ReLU(), nn.MaxPool1d(2)]
    body = nn.Sequential(*layers, nn.AdaptiveMaxPool1d(1), nn.Flatten(), nn.Linear(96, MODULES))
    model = nn.ModuleDict({"embed": nn.Embedding(128, 16), "body": body})

    def logits(model: nn.Module, x: Tensor) -> Tensor:
        return model.get_submodule("body")(model.get_submodule("embed")(x).mT)

    return Task(model, logits, inputs, modules, held_out=3000, steps=800, batch=16, rate=1e-2)


def epoch(task: Task, seed: int) -> Iterator[int]:
    """The rows of the job, each once."""
    rows = range(task.held_out, task.held_out + task.steps * task.batch)
    return iter(random.Random(seed).sample(rows, len(rows)))


class Trainer:
    """A copy of the task's model, and AdamW with a warmup and a linear decay over its steps."""

    def __init__(self, task: Task, rows: Iterator[int]) -> None:
        """``model`` has the task's dtype. Steps compute in float32, for speed on a CPU."""
        frozen = {id(one): one for one in task.model.parameters() if not one.requires_grad}
        self.model = self._wide = copy.deepcopy(task.model, frozen)
        if task.dtype != torch.float32:
            self.model = copy.deepcopy(task.model).to(task.dtype)
        self._trained = [one for one in self._wide.parameters() if one.requires_grad]
        self._optimizer = torch.optim.AdamW(self._trained, fused=True)
        self._task, self._rows = task, rows

    def step(self, number: int) -> None:
        """Train on the next batch of the rows, which other trainers may share."""
        task = self._task
        warmup = min((number + 1) / math.ceil(task.steps / 20), 1)
        self._optimizer.param_groups[0]["lr"] = task.rate * warmup * (1 - number / task.steps)
        rows = torch.tensor(list(islice(self._rows, task.batch)))
        _copy(self.model, self._wide)
        task.loss(self._wide, rows).backward()
        nn.utils.clip_grad_norm_(self._trained, 1.0)
        self._optimizer.step()
        self._optimizer.zero_grad()
        _copy(self._wide, self.model)

    @torch.no_grad()
    def held_out_loss(self) -> float:
        """Nats on the rows that nobody trains on. This ends the training."""
        _copy(self.model, self._wide)
        parts = torch.arange(self._task.held_out).split(50)
        return sum(float(self._task.loss(self._wide.eval(), rows)) for rows in parts) / len(parts)


def _copy(source: nn.Module, target: nn.Module) -> None:
    if source is not target:
        target.load_state_dict(source.state_dict())
