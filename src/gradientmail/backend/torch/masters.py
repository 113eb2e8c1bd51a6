"""Keeps DeepSpeed's optimizers from undoing a commit that was loaded into the model.

Such an optimizer steps a float32 copy of each parameter, the *master*, and then rounds it into the
parameter. That would undo a commit that has reached only the parameter. So a master moves by as
much as its parameter, and keeps its *remainder*: the sum of the steps too small for 16 bits.
"""

import sys
from collections.abc import Iterable, Iterator
from typing import Any

from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.backend.torch.shards import is_partitioned, stored

PIECE = 2**22
"""About this many elements of a master are moved at a time, which takes 60 MB on its device."""


def move_masters(engines: Iterable[Any], parameters: Iterable[Tensor]) -> None:
    """After a write to ``parameters``, let their masters follow.

    All ranks must call this together, with the same parameters in the same order.
    """
    deepspeed = sys.modules["deepspeed"]
    unsharded = {id(key): master for engine in engines for key, master in _of_stage_0(engine)}
    for parameter in parameters:
        if id(parameter) in unsharded:
            _move(unsharded[id(parameter)], parameter.data)
        elif is_partitioned(parameter):
            if (master := _own_partition(parameter)) is not None:
                _move(master, stored(parameter).data)
                deepspeed.utils.safe_set_local_fp32_param(parameter, master)
        elif (master := deepspeed.utils.safe_get_full_fp32_param(parameter)) is not None:
            _move(master, parameter.data)
            deepspeed.utils.safe_set_full_fp32_param(parameter, master)


def _of_stage_0(engine: Any) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield each parameter with its master, if the engine keeps whole masters on every rank.

    DeepSpeed's functions do not find those. In float32 there are none.
    """
    if engine.zero_optimization_stage() or not hasattr(engine.optimizer, "fp16_groups"):
        return
    optimizer = engine.optimizer
    for parameters, group in zip(optimizer.fp16_groups, optimizer.param_groups, strict=True):
        masters = [master.data for master in group["params"]]
        if len(masters) != len(parameters):  # a fused optimizer has them all in one flat tensor
            masters = masters[0].split([parameter.numel() for parameter in parameters])
        for parameter, master in zip(parameters, masters, strict=True):
            yield parameter, master.view_as(parameter)


def _own_partition(parameter: Tensor) -> Tensor | None:
    """This rank's part of a master of ZeRO 3; None if no optimizer trains the parameter."""
    try:
        master = sys.modules["deepspeed"].utils.safe_get_local_fp32_param(parameter)
    except (AttributeError, KeyError):  # the engine has no optimizer, or that lacks the parameter
        return None
    return None if master is None else master.data


def _move(master: Tensor, written: Tensor) -> None:
    """Set ``master`` to ``written`` plus its remainder. In float32, both may be one tensor."""
    count = master.numel() // PIECE + 1
    old_pieces = torch.atleast_1d(master).tensor_split(count)
    new_pieces = torch.atleast_1d(written).tensor_split(count)
    for old, piece in zip(old_pieces, new_pieces, strict=True):
        new = piece.to(old.device)
        moved = (old - old.to(new.dtype)).add_(new)
        # A master must round to its parameter. The remainder of a much larger value, or of a NaN,
        # would spoil the commit that has just repaired it.
        old.copy_(torch.where(moved.to(new.dtype) == new, moved, new))
