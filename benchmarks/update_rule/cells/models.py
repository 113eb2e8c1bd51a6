"""The tiny models of the benchmark."""

import torch
from torch import Tensor, nn
from torch.nn import functional

CONTEXT = 32
SYMBOLS = 96
CLASSES = 32
NOISE_LEVELS = 16
USERS = 1500
ITEMS = 1000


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


def narrow_mlp() -> nn.Sequential:
    """A classifier of 6,000 parameters, for 16 features and ten classes."""
    hidden = (nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU())
    return nn.Sequential(*hidden, nn.Linear(64, 10))


def denoiser() -> nn.Sequential:
    """A network of 24,000 parameters that maps a picture and its noise level to a picture."""
    hidden = (nn.Linear(144 + NOISE_LEVELS, 64), nn.SiLU(), nn.Linear(64, 64), nn.SiLU())
    return nn.Sequential(*hidden, nn.Linear(64, 144))


class Gan(nn.Module):
    """A generator and its critic, with batch norm as in DCGAN; 5,000 parameters."""

    def __init__(self) -> None:
        super().__init__()
        hidden = (nn.Linear(16, 64), nn.BatchNorm1d(64, track_running_stats=False), nn.ReLU())
        self.generator = nn.Sequential(*hidden, nn.Linear(64, 32), nn.Tanh())
        self.critic = nn.Sequential(
            nn.Linear(32, 32),
            nn.LeakyReLU(0.2),
            nn.Linear(32, 32),
            nn.BatchNorm1d(32, track_running_stats=False),
            nn.LeakyReLU(0.2),
            nn.Linear(32, 1),
        )


class Recommender(nn.Module):
    """A rating is the product of a user's row and an item's; 20,000 parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.users = nn.Embedding(USERS, 8, sparse=True)
        self.items = nn.Embedding(ITEMS, 8, sparse=True)
        for table in self.parameters():
            nn.init.normal_(table, std=0.05)

    def forward(self, pairs: Tensor) -> Tensor:
        """Return the ratings of these pairs of a user and an item."""
        return (self.users(pairs[:, 0]) * self.items(pairs[:, 1])).sum(1)
