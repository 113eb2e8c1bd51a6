"""Finds this process's piece of a tensor that is spread over several processes.

PyTorch *shards* a ``DTensor``, and DeepSpeed's ZeRO 3 *partitions* a parameter. This module imports
no framework: a model can only hold classes that its program has imported.
"""

import sys
from collections.abc import Callable
from typing import Any

from gradientmail.backend.pieces import Piece


def is_sharded(tensor: Any) -> bool:
    """Whether the tensor is a ``DTensor``, even a replicated one."""
    return hasattr(tensor, "_local_tensor")


def local(tensor: Any) -> Any:
    """The elements that this process holds, in the tensor's own memory."""
    return getattr(tensor, "_local_tensor", tensor)


def is_partitioned(tensor: Any) -> bool:
    """Whether ZeRO 3 keeps the tensor's elements. It then looks empty, unless it is gathered."""
    return hasattr(tensor, "ds_tensor")


def stored(tensor: Any) -> Any:
    """Like ``local``, but of a partitioned tensor this rank's flat, padded partition."""
    return tensor.ds_tensor if is_partitioned(tensor) else local(tensor)


def whole_shape(tensor: Any) -> tuple[int, ...]:
    """The shape of the tensor that all processes hold together."""
    return tuple(tensor.ds_shape if is_partitioned(tensor) else tensor.shape)


def piece_of(name: str, tensor: Any) -> Piece:
    """Locate ``local(tensor)`` in ``tensor``. Raises ``ValueError`` unless it is a single box."""
    if not is_sharded(tensor):
        return Piece((0,) * tensor.dim(), tuple(tensor.shape))
    if any(placement.is_partial() for placement in tensor.placements):
        raise ValueError(
            f"{name!r} has a partial placement, so that no rank holds its values. Redistribute it "
            "to Shard or Replicate before the session"
        )
    if not hasattr(tensor, "__create_chunk_list__"):
        raise ValueError(f"{name!r} is sharded (a DTensor), which needs PyTorch 2.5 or later")
    shape = tuple(local(tensor).shape)
    chunk, *more = tensor.__create_chunk_list__()  # the hook that torch.distributed.checkpoint uses
    if more or len(shape) != tensor.dim() or (all(shape) and tuple(chunk.sizes) != shape):
        raise ValueError(
            f"this rank's piece of {name!r} has the shape {shape}, which does not follow from its "
            f"placements {tensor.placements}. Shard it with fully_shard or distribute_tensor, over "
            "all ranks of the node"
        )
    return Piece(tuple(chunk.offsets), shape)


def resharding(model: Any) -> Callable[[], None]:
    """Return a function that makes FSDP2 free the unsharded parameters left by an evaluation.

    If those copies stayed, the next forward pass would use them and miss a commit. All ranks must
    call the function at the same step, because the next forward pass gathers the parameters again,
    which needs all ranks. That gather then waits for the commit, not only for the optimizer.
    """
    packages = ("torch.distributed.fsdp", "torch.distributed._composable.fsdp")
    classes = tuple(getattr(sys.modules.get(package), "FSDPModule", ()) for package in packages)
    sharded: list[Any] = [module for module in model.modules() if isinstance(module, classes)]

    def reshard() -> None:
        for module in sharded:
            module.reshard()
            module.set_post_optim_event(None)

    return reshard
