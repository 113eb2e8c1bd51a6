"""Each node is an FSDP2 group of one rank over NCCL, in mixed precision, under ``torchrun``."""

import torch
from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.role import Role
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard


def train(me):
    toy.start_process_group()
    mesh = init_device_mesh(DEVICE, (1,))
    model = toy.mlp().to(DEVICE)
    me.first_loss = toy.held_out_loss(model)
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)
    for part in model[2], model[4], model:
        fully_shard(part, mesh=mesh, mp_policy=policy)
    toy.fit_distributed(me, model)
    loss = toy.held_out_loss(model)
    model.reshard()
    toy.finish(me, model, loss)
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    train(Role())
