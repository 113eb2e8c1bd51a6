"""The optimizer Lion (arXiv 2302.06675), which PyTorch lacks."""

from collections.abc import Iterable

import torch


class Lion(torch.optim.Optimizer):
    """Moves each weight by the learning rate, against the sign of its mean gradient."""

    def __init__(self, parameters: Iterable[torch.Tensor]) -> None:
        super().__init__(parameters, {"lr": 1e-4, "betas": (0.9, 0.99)})

    @torch.no_grad()
    def step(self) -> None:
        """Update the weights."""
        for group in self.param_groups:
            mix, decay = group["betas"]
            for weight in group["params"]:
                state = self.state[weight]
                if not state:
                    state["exp_avg"] = torch.zeros_like(weight)
                direction = state["exp_avg"].lerp(weight.grad, 1 - mix).sign_()
                weight.sub_(direction, alpha=group["lr"])
                state["exp_avg"].lerp_(weight.grad, 1 - decay)
