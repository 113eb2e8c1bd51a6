"""The PyTorch model of the contract in ``state_contract.py``."""

import torch
from tests.session.job.contract import EXAMPLES
from torch import nn

ROWS = torch.randn(EXAMPLES + 2, 4, generator=torch.Generator().manual_seed(0))


class Taught(nn.Module):
    """Each forward pass changes its statistics, its teacher and its counter."""

    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(4)
        self.student = nn.Parameter(torch.ones(4))
        self.teacher = nn.Parameter(torch.zeros(4), requires_grad=False)
        self.register_buffer("positives", torch.zeros(4, dtype=torch.int32))

    def forward(self, rows):
        self.teacher.lerp_(self.student.detach(), 0.1)
        self.positives += (rows > 0).sum(0)
        return {"loss": (self.norm(rows) @ self.student - 1).square().mean()}
