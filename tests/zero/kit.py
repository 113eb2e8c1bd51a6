"""What runs on the ranks. Only they import DeepSpeed."""

import faulthandler
import os
import traceback
from unittest.mock import patch

import torch
import torch.distributed as dist

BUCKETS = {"reduce_bucket_size": 10_000, "allgather_bucket_size": 10_000}
"""The default buckets take gigabytes."""
STAGE_3 = {"stage": 3, "stage3_param_persistence_threshold": 20}
"""Small tensors stay gathered between steps, and the others do not."""


def serve(pipes):
    """Call each function that arrives; answer with its traceback, or None."""
    faulthandler.cancel_dump_traceback_later()
    rank = str(dist.get_rank())
    os.environ.update(DS_ACCELERATOR="cpu", RANK=rank, LOCAL_RANK=rank)
    os.environ.update(
        WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT="0"
    )
    import deepspeed

    # PyTorch computes in float16 on any CPU, but DeepSpeed allows it only where that is fast.
    deepspeed.get_accelerator().is_fp16_supported = lambda: True
    # This would compile an extension that only inference uses.
    with patch.object(deepspeed.get_accelerator(), "create_op_builder", return_value=None):
        deepspeed.init_distributed("gloo")
    pipe = pipes[dist.get_rank()]
    while True:
        folder, work, arguments = pipe.recv()
        os.chdir(folder)
        try:
            work(*arguments)
        except BaseException:  # pytest's failures are no ordinary exceptions
            traceback.print_exc()
            pipe.send(traceback.format_exc())
        else:
            pipe.send(None)


def weights(model):
    import deepspeed

    with deepspeed.zero.GatheredParameters(model.parameters()):
        return torch.cat([tensor.detach().float().flatten() for tensor in model.parameters()])


def masters(engine):
    from deepspeed.utils import safe_get_full_fp32_param

    found = map(safe_get_full_fp32_param, engine.parameters())
    if engine.zero_optimization_stage() == 0:  # in the order of the optimizer's groups
        found = (master for group in engine.optimizer.param_groups for master in group["params"])
    return torch.cat([master.detach().flatten() for master in found])
