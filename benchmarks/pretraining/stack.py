"""Several tiny models trained in one pass, for ``quality.py``.

One at a time, they spend almost half of a step in PyTorch's overhead for each call.
"""

import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional


class Stack:
    """``ByteModel``s of one block and one head, each with its own clipping and AdamW state."""

    def __init__(self, models: Sequence[nn.Module]) -> None:
        """The parameters of the models become views of the stacked ones."""
        self.tensors, _ = torch.func.stack_module_state(list(models))
        for index, model in enumerate(models):
            for name, parameter in model.named_parameters():
                parameter.data = self.tensors[name].data[index]
        self.optimizer = torch.optim.AdamW(self.tensors.values(), betas=(0.9, 0.99), fused=True)

    def step(self, text: Tensor, learning_rate: float) -> None:
        """Train on bytes in the shape ``(models, windows, length + 1)``."""
        tensors = list(self.tensors.values())
        gradients = torch.autograd.grad(self._loss(text), tensors)
        norms = torch.cat([gradient.flatten(1) for gradient in gradients], 1).norm(dim=1)
        clip = (1 / (norms + 1e-6)).clamp(max=1)
        for tensor, gradient in zip(tensors, gradients, strict=True):
            tensor.grad = (gradient.flatten(1) * clip[:, None]).view_as(tensor)
        self.optimizer.param_groups[0]["lr"] = learning_rate
        self.optimizer.step()

    def _loss(self, text: Tensor) -> Tensor:
        """The sum of ``ByteModel.forward`` over the models."""
        embed = self.tensors["embed.weight"]
        position = self.tensors["position"]
        models, length, width = position.shape
        rows = text[..., :-1] + embed.shape[1] * torch.arange(models)[:, None, None]
        x = (functional.embedding(rows, embed.flatten(0, 1)) + position[:, None]).flatten(1, 2)
        mixed = self._linear("blocks.0.self_attn.in_proj_", self._norm("blocks.0.norm1.", x))
        query, key, value = mixed.view(-1, length, 3 * width).chunk(3, -1)
        past = nn.Transformer.generate_square_subsequent_mask(length, dtype=x.dtype)
        attended = torch.baddbmm(past, query, key.mT, alpha=width**-0.5).softmax(-1).bmm(value)
        x = x + self._linear("blocks.0.self_attn.out_proj.", attended.view_as(x))
        hidden = self._linear("blocks.0.linear1.", self._norm("blocks.0.norm2.", x))
        x = x + self._linear("blocks.0.linear2.", functional.gelu(hidden))
        logits = self._linear("head.", self._norm("norm.", x)).flatten(0, 1)
        return functional.cross_entropy(logits, text[..., 1:].flatten()) * models / math.log(2)

    def _linear(self, prefix: str, x: Tensor) -> Tensor:
        weight = self.tensors[f"{prefix}weight"]
        bias = self.tensors[f"{prefix}bias"]
        return torch.baddbmm(bias[:, None], x, weight.mT)

    def _norm(self, prefix: str, x: Tensor) -> Tensor:
        weight = self.tensors[f"{prefix}weight"]
        bias = self.tensors[f"{prefix}bias"]
        return torch.addcmul(bias[:, None], functional.layer_norm(x, x.shape[-1:]), weight[:, None])
