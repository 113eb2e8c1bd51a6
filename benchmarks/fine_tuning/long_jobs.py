"""The jobs of ``pretrained.py`` that make three or more epochs."""

import functools
import random
import string
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from fine_tuning.tasks import Task, dpo, lines, lora, prose, whole
from fine_tuning.trainer import Trainer, shuffled_rows

CONTEXT = 16
WIDTH = 48
PRETRAINED = Path(tempfile.gettempdir(), "gradientmail-small-base.pt")


def _long(task: Task, steps: int, **changes: float) -> Task:
    """``task`` with three epochs in this many steps, and any other ``changes``."""
    task = replace(task, name=f"{task.name}-epochs", steps=steps, epochs=3)
    return replace(task, **changes)


class ByteModel(nn.Module):
    """A transformer of one block and 41,000 parameters that predicts the next byte."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(128, WIDTH)
        self.places = nn.Parameter(torch.randn(CONTEXT, WIDTH))
        self.block = nn.TransformerEncoderLayer(
            WIDTH, 2, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 128))
        self.mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)

    def forward(self, rows: Tensor) -> Tensor:
        """Return the mean loss on rows of ``CONTEXT + 1`` bytes."""
        hidden = self.block(self.embed(rows[:, :-1]) + self.places, self.mask, is_causal=True)
        return cross_entropy(self.head(hidden).mT, rows[:, 1:])


def _windows(text: str) -> Tensor:
    """The text as shuffled rows for ``ByteModel``."""
    rows = (torch.tensor(list(text.encode())) % 128).unfold(0, CONTEXT + 1, CONTEXT + 1)
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]


def small() -> Task:
    """``ByteModel`` has been pretrained on prose, and is fine-tuned on code for ten epochs."""
    english = _windows(prose())
    code = _windows("\n".join(lines()[0]))
    torch.manual_seed(0)
    base = Task(
        "small",
        ByteModel(),
        lambda model, rows: model(english[rows]),
        1000,
        2000,
        32,
        8e-3,
        8e-3,
        epochs=4,
    )
    if not PRETRAINED.exists():
        trainer = Trainer(base, shuffled_rows(base, seed=0))
        for step in range(base.steps):
            trainer.step(step)
        torch.save(trainer.model.state_dict(), PRETRAINED)
    base.model.load_state_dict(torch.load(PRETRAINED))
    task = replace(
        base,
        loss=lambda model, rows: model(code[rows]),
        probes={"forgetting": lambda model: model(english[:1000])},
    )
    return _long(task, steps=2400, batch=8, epochs=10, rate=8e-4, step_seconds=1.0)


def small_sgd() -> Task:
    """The same job, by SGD with momentum."""
    sgd = functools.partial(torch.optim.SGD, momentum=0.9)
    return replace(small(), name="small-sgd-epochs", optimizer=sgd, rate=1e-2, best_rate=1e-1)


@functools.cache
def _letters(count: int) -> tuple[Tensor, Tensor]:
    """Noisy images of rotated letters, 32 pixels wide, and the number of each letter."""
    from PIL import Image, ImageDraw, ImageFont

    draw = random.Random(0)
    labels = [draw.randrange(26) for _ in range(count)]
    images = []
    for label in labels:
        image = Image.new("L", (32, 32))
        place = (16 + draw.uniform(-4, 4), 16 + draw.uniform(-4, 4))
        font = ImageFont.load_default(draw.randrange(16, 28))
        ImageDraw.Draw(image).text(place, string.ascii_uppercase[label], 255, font, "mm")
        images.append(np.asarray(image.rotate(draw.uniform(-40, 40))))
    pixels = torch.tensor(np.stack(images))[:, None] / 128 - 1
    noise = torch.randn(count, 3, 32, 32, generator=torch.Generator().manual_seed(0))
    return pixels + 0.3 * noise, torch.tensor(labels)


def image() -> Task:
    """The first two stages of a pretrained ResNet-50, with batch norm, learn to read letters."""
    from transformers import ResNetModel

    resnet = ResNetModel.from_pretrained("microsoft/resnet-50")
    head = (nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 26))
    model = nn.Sequential(resnet.embedder, *resnet.encoder.stages[:2], *head).train()
    images, labels = _letters(2000)

    def loss(model: nn.Module, rows: Tensor) -> Tensor:
        return cross_entropy(model(images[rows]), labels[rows])

    return _long(Task("image", model, loss, 700, 0, batch=8, rate=2e-4, best_rate=2e-3), steps=384)


LONG_JOBS: dict[str, Callable[[], Task]] = {
    "small-epochs": small,
    "small-sgd-epochs": small_sgd,
    "lora-epochs": lambda: _long(lora(), steps=384),
    "dpo-epochs": lambda: _long(dpo(), steps=288, rate=1e-4),
    "whole-epochs": lambda: _long(whole(), steps=240),
    "image-epochs": image,
}
