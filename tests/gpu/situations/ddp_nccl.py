"""Each node is a DDP group of one rank over NCCL, launched by ``torchrun``."""

import torch
from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.role import Role


def train(me):
    toy.start_process_group()
    model = toy.mlp().to(DEVICE)
    me.first_loss = toy.held_out_loss(model)
    toy.fit_distributed(me, torch.nn.parallel.DistributedDataParallel(model))
    toy.finish(me, model)
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    train(Role())
