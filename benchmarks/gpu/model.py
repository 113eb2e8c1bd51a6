"""A GPT in the manner of nanoGPT, with tied embeddings."""

import torch
from torch import Tensor, nn
from torch.nn import functional

from gpu.task import Shape

HEAD_WIDTH = 64


class Block(nn.Module):
    """Causal attention and a feed-forward network, each after a norm."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm1 = nn.LayerNorm(width)
        self.qkv = nn.Linear(width, 3 * width, bias=False)
        self.out = nn.Linear(width, width, bias=False)
        self.norm2 = nn.LayerNorm(width)
        self.up = nn.Linear(width, 4 * width, bias=False)
        self.down = nn.Linear(4 * width, width, bias=False)

    def forward(self, hidden: Tensor) -> Tensor:
        """Transform a tensor of the shape (batch, length, width)."""
        batch, length, width = hidden.shape
        heads = self.qkv(self.norm1(hidden)).view(batch, length, 3, -1, HEAD_WIDTH)
        query, key, value = heads.permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        hidden = hidden + self.out(attended.transpose(1, 2).reshape(batch, length, width))
        return hidden + self.down(functional.gelu(self.up(self.norm2(hidden))))


def cross_entropy(hidden: Tensor, embedding: Tensor, targets: Tensor) -> Tensor:
    """Return the mean loss of the logits that ``hidden`` gives with the tied ``embedding``."""
    logits = functional.linear(hidden, embedding).flatten(0, 1).float()
    return functional.cross_entropy(logits, targets.flatten())


class Gpt(nn.Module):
    """A language model that returns its loss."""

    def __init__(self, shape: Shape) -> None:
        super().__init__()
        self.embed_tokens = nn.Embedding(shape.vocabulary, shape.width)
        self.embed_positions = nn.Embedding(shape.context, shape.width)
        self.blocks = nn.ModuleList(Block(shape.width) for _ in range(shape.layers))
        self.norm = nn.LayerNorm(shape.width)
        self._cross_entropy = cross_entropy
        for name, parameter in self.named_parameters():
            if name.endswith(("out.weight", "down.weight")):
                nn.init.normal_(parameter, std=0.02 / (2 * shape.layers) ** 0.5)
            elif parameter.dim() == 2:
                nn.init.normal_(parameter, std=0.02)

    def compile_parts(self) -> None:
        """Compile the loss and the blocks. All blocks share one graph, so this is quick."""
        self._cross_entropy = torch.compile(cross_entropy, dynamic=False)
        for block in self.blocks:
            block.compile(dynamic=False)

    def forward(self, windows: Tensor) -> Tensor:
        """Return the mean loss on tokens of the shape (batch, context + 1)."""
        hidden = self.embed_tokens(windows[:, :-1]) + self.embed_positions.weight
        for block in self.blocks:
            hidden = block(hidden)
        return self._cross_entropy(self.norm(hidden), self.embed_tokens.weight, windows[:, 1:])
