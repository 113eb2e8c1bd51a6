"""A transformer of 0.8 M parameters that predicts the next byte of source code. AdamW or Muon."""

import functools
import math
import sysconfig
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

CONTEXT = 32
WIDTH = 128
LAYERS = 4
HEADS = 4
SYMBOLS = 128
HELD_OUT_WINDOWS = 1536


@functools.cache
def texts() -> tuple[np.ndarray, np.ndarray]:
    """Python's standard library without its indentation: for training, and every 20th file."""
    root = Path(sysconfig.get_path("stdlib"))
    skipped = {"site-packages", "test"}
    files = sorted(file for file in root.rglob("*.py") if skipped.isdisjoint(file.parts))
    passages = [b" ".join(file.read_bytes()[:20_000].split()) for file in files]
    training = [passage for number, passage in enumerate(passages) if number % 20 != 0]
    held_out = passages[::20]
    return _symbols(training), _symbols(held_out)


def _symbols(passages: list[bytes]) -> np.ndarray:
    return np.frombuffer(b" ".join(passages), np.uint8) % SYMBOLS


def windows(text: np.ndarray, count: int, random: np.random.Generator) -> Tensor:
    """Draw ``count`` windows of ``text``, each a context and one more byte."""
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
    """Predicts the next byte. Every instance begins with the same parameters."""

    def __init__(self, embedding_share: float) -> None:
        """Unused rows between those of the symbols bring the embedding to about this share."""
        super().__init__()
        torch.manual_seed(0)
        used_rows = 0.2 * torch.randn(SYMBOLS, WIDTH)
        self.position = nn.Parameter(0.2 * torch.randn(CONTEXT, WIDTH))
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, SYMBOLS))
        others = sum(parameter.numel() for parameter in self.parameters())
        wanted = others * embedding_share / (1 - embedding_share)
        self._stride = max(round(wanted / used_rows.numel()), 1)
        self.embed = nn.Parameter(used_rows.repeat_interleave(self._stride, dim=0))

    def forward(self, rows: Tensor) -> Tensor:
        """The mean loss in nats."""
        embedded = functional.embedding(self._stride * rows[:, :-1], self.embed)
        x = self.blocks(embedded + self.position)
        return functional.cross_entropy(self.head(x).view(-1, SYMBOLS), rows[:, 1:].reshape(-1))


def orthogonalized(stack: Tensor) -> Tensor:
    """Muon's Newton–Schulz steps on wide matrices. PyTorch's use bfloat16, slow on a CPU."""
    x = functional.normalize(stack, dim=(1, 2))
    identity = torch.eye(x.shape[1])
    gram = x @ x.mT
    total = identity
    for _ in range(5):  # on the small side only
        step = 3.4445 * identity + (2.0315 * gram - 4.775 * identity) @ gram
        gram = step @ gram @ step
        total = step @ total
    return total @ x


class Trainer:
    """A model, its own stream of batches, and an optimizer with clipping to a norm of 1."""

    def __init__(
        self, seed: int, batch: int, *, muon: bool = False, embedding_share: float = 0.0
    ) -> None:
        """With ``muon``, AdamW trains only what is not a matrix of a block."""
        self._net = Transformer(embedding_share)
        self._random = np.random.default_rng(seed)
        self._batch = batch
        self.model: dict[str, np.ndarray] = {}
        self._stacks: dict[torch.Size, list[Tensor]] = {}
        """The matrices that Muon trains, by their shape."""
        adam_parameters = []
        for name, parameter in self._net.named_parameters():
            self.model[name] = parameter.detach().numpy()
            if muon and name.startswith("blocks") and parameter.ndim == 2:
                self._stacks.setdefault(parameter.shape, []).append(parameter)
            else:
                adam_parameters.append(parameter)
        self._momenta = {
            shape: torch.zeros(len(matrices), *shape) for shape, matrices in self._stacks.items()
        }
        self._adam = torch.optim.AdamW(adam_parameters, betas=(0.9, 0.99), fused=True)

    def step(self, rate: float, momentum_power: float = 1.0) -> None:
        """Train on one batch, with each momentum raised to ``momentum_power``."""
        self._net.zero_grad()
        training, _ = texts()
        loss = self._net(windows(training, self._batch, self._random))
        loss.backward()
        nn.utils.clip_grad_norm_(self._net.parameters(), 1.0)
        self._adam.param_groups[0].update(lr=rate, betas=(0.9**momentum_power, 0.99))
        self._adam.step()
        beta = 0.95**momentum_power
        for shape, matrices in self._stacks.items():
            gradients = torch.stack([matrix.grad for matrix in matrices])
            momentum = self._momenta[shape]
            momentum.lerp_(gradients, 1 - beta)
            ahead = gradients.lerp(momentum, beta)
            moves = orthogonalized(ahead.mT).mT if shape[0] > shape[1] else orthogonalized(ahead)
            step_size = rate * 0.2 * math.sqrt(max(shape))  # makes a move as long as AdamW's
            for matrix, move in zip(matrices, moves, strict=True):
                matrix.data.sub_(move, alpha=step_size)

    @torch.no_grad()
    def held_out_loss(self) -> float:
        """Bits per byte on text that nobody trains on."""
        _, held_out = texts()
        rows = windows(held_out, HELD_OUT_WINDOWS, np.random.default_rng(0))
        return float(np.mean([self._net(batch) for batch in rows.split(64)])) / math.log(2)
