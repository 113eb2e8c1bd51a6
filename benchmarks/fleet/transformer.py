"""A transformer of 0.8 M parameters that predicts the next byte of source code. AdamW or Muon."""

import functools
import math
import sysconfig
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

CONTEXT, WIDTH, LAYERS, HEADS, SYMBOLS, HELD_OUT = 32, 128, 4, 4, 128, 1536


@functools.cache
def texts() -> tuple[np.ndarray, np.ndarray]:
    """Python's standard library without its indentation: for training, and every 20th file."""
    root = Path(sysconfig.get_path("stdlib"))
    files = sorted(x for x in root.rglob("*.py") if not {"site-packages", "test"} & set(x.parts))
    words = [b" ".join(one.read_bytes()[:20_000].split()) for one in files]
    parts = [one for place, one in enumerate(words) if place % 20], words[::20]
    train, held_out = (np.frombuffer(b" ".join(one), np.uint8) % SYMBOLS for one in parts)
    return train, held_out


def windows(text: np.ndarray, count: int, random: np.random.Generator) -> Tensor:
    """Rows of a context and one more byte."""
    starts = random.integers(len(text) - CONTEXT, size=(count, 1))
    return torch.from_numpy(text[starts + np.arange(CONTEXT + 1)]).long()


class Block(nn.Module):
    """Causal attention and a feed-forward layer, each after a norm."""

    def __init__(self) -> None:
        super().__init__()
        linear = functools.partial(nn.Linear, bias=False)
        self.attention = nn.Sequential(nn.LayerNorm(WIDTH), linear(WIDTH, 3 * WIDTH))
        self.output = linear(WIDTH, WIDTH)
        self.feed = nn.Sequential(
            nn.LayerNorm(WIDTH), linear(WIDTH, 4 * WIDTH), nn.ReLU(), linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x: Tensor) -> Tensor:
        """The residual stream after this block."""
        heads = self.attention(x).view(len(x), CONTEXT, 3 * HEADS, -1).transpose(1, 2)
        mixed = functional.scaled_dot_product_attention(*heads.chunk(3, dim=1), is_causal=True)
        x = x + self.output(mixed.transpose(1, 2).reshape(x.shape))
        return x + self.feed(x)


class Transformer(nn.Module):
    """Every instance begins with the same parameters."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Parameter(0.2 * torch.randn(SYMBOLS, WIDTH))
        self.position = nn.Parameter(0.2 * torch.randn(CONTEXT, WIDTH))
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, SYMBOLS))

    def forward(self, rows: Tensor) -> Tensor:
        """The mean loss in nats."""
        x = self.blocks(functional.embedding(rows[:, :-1], self.embed) + self.position)
        return functional.cross_entropy(self.head(x).view(-1, SYMBOLS), rows[:, 1:].reshape(-1))


def orthogonalized(stack: Tensor) -> Tensor:
    """Muon's Newton–Schulz steps on wide matrices. PyTorch's use bfloat16, slow on a CPU."""
    x = functional.normalize(stack, dim=(1, 2))
    identity = torch.eye(x.shape[1])
    gram, total = x @ x.mT, identity
    for _ in range(5):  # on the small side only
        step = 3.4445 * identity + (2.0315 * gram - 4.775 * identity) @ gram
        gram, total = step @ gram @ step, step @ total
    return total @ x


class Trainer:
    """A model, its own stream of batches, and an optimizer with clipping to a norm of 1."""

    def __init__(self, seed: int, batch: int, *, muon: bool = False) -> None:
        """With ``muon``, AdamW trains only what is not a matrix of a block."""
        self._net, self._random, self._batch = Transformer(), np.random.default_rng(seed), batch
        named = dict(self._net.named_parameters())
        self.model = {name: one.detach().numpy() for name, one in named.items()}
        self._stacks: dict[torch.Size, list[Tensor]] = {}
        for name, one in tuple(named.items()):
            if muon and name.startswith("blocks") and one.ndim == 2:
                self._stacks.setdefault(one.shape, []).append(named.pop(name))
        self._momenta = {shape: torch.zeros(len(x), *shape) for shape, x in self._stacks.items()}
        self._adam = torch.optim.AdamW(named.values(), betas=(0.9, 0.99), fused=True)

    def step(self, rate: float) -> None:
        """Train on one batch."""
        self._net.zero_grad()
        self._net(windows(texts()[0], self._batch, self._random)).backward()
        nn.utils.clip_grad_norm_(self._net.parameters(), 1.0)
        self._adam.param_groups[0]["lr"] = rate
        self._adam.step()
        for shape, matrices in self._stacks.items():
            gradients = torch.stack([one.grad for one in matrices])
            ahead = gradients.lerp(self._momenta[shape].lerp_(gradients, 0.05), 0.95)
            moves = orthogonalized(ahead.mT).mT if shape[0] > shape[1] else orthogonalized(ahead)
            for one, move in zip(matrices, moves, strict=True):
                one.data.sub_(move, alpha=rate * 0.2 * math.sqrt(max(shape)))  # as long as AdamW's

    @torch.no_grad()
    def held_out_loss(self) -> float:
        """Bits per byte on text that nobody trains on."""
        rows = windows(texts()[1], HELD_OUT, np.random.default_rng(0))
        return float(np.mean([self._net(some) for some in rows.split(64)])) / math.log(2)
