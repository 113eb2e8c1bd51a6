"""Three tiny models and their data. Each kind of data has a variant for pretraining."""

import functools
import re
import sysconfig
from pathlib import Path
from pydoc_data.topics import topics

import torch
from torch import Tensor, nn
from torch.nn import functional

CONTEXT = 32
SYMBOLS = 96
CLASSES = 32


class Text:
    """Windows of characters from Python's standard library, or else from its manual."""

    def __init__(self, *, for_pretraining: bool) -> None:
        if for_pretraining:
            text = re.sub(r"[\s*=+|-]+", " ", " ".join(topics.values()))
        else:
            files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
            text = re.sub(" +", " ", "".join(file.read_text("utf-8") for file in files))
        raw = torch.frombuffer(bytearray(text.encode("ascii", "ignore")), dtype=torch.uint8).long()
        tokens = torch.where((raw >= 32) & (raw < 127), raw - 31, 0)
        pages = tokens[: len(tokens) // 5120 * 5120].view(-1, 10, 512)
        self._training = pages[:, 1:].flatten().unfold(0, CONTEXT + 1, 1)
        held_out = pages[:, 0].flatten().unfold(0, CONTEXT + 1, CONTEXT + 1)
        rows = held_out[:: max(len(held_out) // 1500, 1)]
        self.held_out = rows[:, :-1], rows[:, 1:].flatten()

    def draw(self, count: int, random: torch.Generator) -> tuple[Tensor, Tensor]:
        """Return inputs and targets for training."""
        rows = self._training[torch.randint(len(self._training), (count,), generator=random)]
        return rows[:, :-1], rows[:, 1:].flatten()


class Glyphs:
    """Noisy pictures of 12 × 12 pixels, each with one of 32 smooth shapes at any position."""

    def __init__(self, *, for_pretraining: bool) -> None:
        random = torch.Generator().manual_seed(int(for_pretraining))
        shapes = functional.avg_pool2d(torch.randn(CLASSES, 1, 9, 9, generator=random), 2, 1)
        margins = [(left, 4 - left, top, 4 - top) for left in range(5) for top in range(5)]
        self._clean = torch.stack([functional.pad(shapes / shapes.std(), one) for one in margins])
        self.held_out = self.draw(6000, random)

    def draw(self, count: int, random: torch.Generator) -> tuple[Tensor, Tensor]:
        """Return inputs and targets for training."""
        labels = torch.randint(CLASSES, (count,), generator=random)
        positions = torch.randint(len(self._clean), (count,), generator=random)
        noise = torch.randn(count, 1, 12, 12, generator=random)
        return 0.75 * (self._clean[positions, labels] + 1.1 * noise), labels


@functools.cache
def data_of(kind: type[Text | Glyphs], *, for_pretraining: bool) -> Text | Glyphs:
    """Return the data of this kind, which is built once."""
    return kind(for_pretraining=for_pretraining)


class Transformer(nn.Module):
    """One block of width 32 that predicts the next character; 20,000 parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Parameter(0.2 * torch.randn(SYMBOLS, 32))
        self.positions = nn.Parameter(0.2 * torch.randn(CONTEXT, 32))
        self.attention = nn.Sequential(nn.LayerNorm(32), nn.Linear(32, 96))
        self.output = nn.Linear(32, 32)
        self.feed = nn.Sequential(
            nn.LayerNorm(32), nn.Linear(32, 128), nn.ReLU(), nn.Linear(128, 32)
        )
        self.head = nn.Sequential(nn.LayerNorm(32), nn.Linear(32, SYMBOLS))

    def hidden_matrices(self) -> list[nn.Parameter]:
        """The parameters that Muon trains."""
        layers = (self.attention[1], self.output, self.feed[1], self.feed[3])
        return [layer.weight for layer in layers]

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the logits of all positions."""
        x = functional.embedding(tokens, self.embed) + self.positions
        heads = self.attention(x)[:, None].chunk(3, -1)
        x = x + self.output(functional.scaled_dot_product_attention(*heads, is_causal=True)[:, 0])
        return self.head(x + self.feed(x)).flatten(0, 1)


def mlp() -> nn.Sequential:
    """A classifier of 22,000 parameters without normalization."""
    hidden = (nn.Linear(144, 96), nn.ReLU(), nn.Linear(96, 64), nn.ReLU())
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(64, CLASSES))


def convolutions() -> nn.Sequential:
    """A classifier of 15,000 parameters with batch norm."""

    def stage(inputs: int, outputs: int, stride: int) -> nn.Sequential:
        norm = nn.BatchNorm2d(outputs, track_running_stats=False)
        return nn.Sequential(nn.Conv2d(inputs, outputs, 3, stride, bias=False), norm, nn.ReLU())

    stages = (stage(1, 16, 1), stage(16, 32, 2), stage(32, 32, 1))
    return nn.Sequential(*stages, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(32, CLASSES))
