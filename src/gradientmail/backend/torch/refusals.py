"""Checks that raise ``ValueError`` for PyTorch modules and tensors that a run cannot sync."""

import sys
from collections.abc import Mapping
from itertools import pairwise
from typing import Any, Literal

from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.backend.torch.shards import is_sharded, local, whole_shape
from gradientmail.backend.torch.subclasses import holds_values
from gradientmail.utils.schema import TensorSpec

type Kind = Literal["parameter", "buffer"]

_DTYPES = {torch.float32: "F32", torch.float16: "F16", torch.bfloat16: "BF16"}

_USE_FSDP2 = (
    "Shard the model with torch.distributed.fsdp.fully_shard (FSDP2; in Accelerate fsdp_version=2, "
    "in Lightning ModelParallelStrategy(data_parallel_size=<all GPUs>, tensor_parallel_size=1)), "
    "or replicate it with DistributedDataParallel alone"
)
_FSDP1 = f"is sharded by FullyShardedDataParallel (FSDP1). {_USE_FSDP2}"
_PIECE = f"is a piece of a sharded tensor, but not a DTensor. {_USE_FSDP2}"

_MARKS = {
    "_fsdp_flattened": _FSDP1,
    "_st_info": _PIECE,  # DDP over tensor parallelism
}
"""The attributes that wrappers set on parameters. They show a wrapper around the given model."""


def check_module(prefix: str, module: Any) -> None:
    """Refuse a trainable scripted module, and a wrapper that keeps the true weights elsewhere."""
    where = f"the module {prefix.removesuffix('.')}" if prefix else "the model"
    fsdp1 = sys.modules.get("torch.distributed.fsdp.fully_sharded_data_parallel")
    if isinstance(module, getattr(fsdp1, "FullyShardedDataParallel", ())):
        raise ValueError(f"{where} {_FSDP1}")  # noqa: TRY004 - like every refusal here
    is_scripted = isinstance(module, torch.jit.ScriptModule)
    if is_scripted and any(parameter.requires_grad for parameter in module.parameters()):
        raise ValueError(
            f"{where} is scripted (torch.jit) and has trainable parameters. Freeze them, or train "
            "or align the eager model and script it afterwards"
        )


def can_exchange(tensor: Any) -> bool:
    """Whether a tensor can be in a run's fragments."""
    try:
        tensor_spec("", tensor, "buffer")
    except ValueError:
        return False
    return True


def tensor_spec(name: str, tensor: Any, kind: Kind) -> TensorSpec:
    """The name, dtype and shape of a tensor that can be exchanged."""
    what = f"the {kind} {name!r}"
    leave_out = f"leave it out with {'persistent' if kind == 'buffer' else 'requires_grad'}=False"
    if torch.nn.parameter.is_lazy(tensor):
        raise ValueError(f"{what} has no shape yet; run the model once before the session")
    if tensor.dtype not in _DTYPES:
        raise ValueError(
            f"{what} is {tensor.dtype}. Convert it to float32, float16 or bfloat16, or {leave_out}"
        )
    if not is_sharded(tensor):
        for mark, reason in _MARKS.items():
            if hasattr(tensor, mark):
                raise ValueError(f"{what} {reason}")
        if "torch.distributed." in type(tensor).__module__:
            raise ValueError(f"{what} {_PIECE}")
    if tensor.device.type == "meta":
        raise ValueError(
            f"{what} is on the meta device and has no values. Load its weights first, and offload "
            "only frozen parameters. An offloaded model can load the output of gradientmail export"
        )
    if tensor.layout != torch.strided:
        raise ValueError(f"{what} has the layout {tensor.layout}. Make it dense, or {leave_out}")
    if not holds_values(tensor):
        raise ValueError(
            f"{what} is a {type(local(tensor)).__name__}, which cannot take the run's values "
            f"exactly, as if it were quantized. Train it as a plain tensor, or {leave_out}"
        )
    return TensorSpec(name, _DTYPES[tensor.dtype], whole_shape(tensor))


def check_memory(tensors: Mapping[str, Tensor]) -> None:
    """Refuse a tensor that begins where another does, or inside a contiguous one.

    Views of one storage may lie side by side, or interleave as the columns of a matrix do.
    """
    starts = sorted(
        (
            str(tensor.device),
            storage_of(tensor),
            int(tensor.storage_offset()) * tensor.element_size(),
            name,
        )
        for name, tensor in tensors.items()
        if tensor.numel() and storage_of(tensor)
    )
    for (*storage, start, name), (*next_storage, next_start, other) in pairwise(starts):
        covered = tensors[name].nbytes if tensors[name].is_contiguous() else 1
        if storage == next_storage and next_start < start + covered:
            raise ValueError(
                f"the tensors {name!r} and {other!r} share memory, so that each commit would write "
                "one over the other. Clone one of them, or make them one parameter "
                "(decoder.weight = encoder.weight, without .data)"
            )


def storage_of(tensor: Tensor) -> int:
    """A number that all views of one storage share; 0 if the tensor has no memory of its own."""
    try:
        return local(tensor).untyped_storage().data_ptr()
    except Exception:  # a subclass without storage may raise any error
        return 0
