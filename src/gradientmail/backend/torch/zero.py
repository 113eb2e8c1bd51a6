"""Makes commits survive DeepSpeed's ZeRO 1 and 2.

Every rank holds whole parameters. But the optimizer steps a float32 copy of each, the *master*,
which is spread over the ranks, and then rounds it into the parameter. That would undo a commit that
has reached only the parameter.

This module does not import DeepSpeed: a model can only hold classes that its program has imported.
"""

import sys
from collections.abc import Iterable, Mapping
from typing import Any

from gradientmail.backend.torch.chunks import Tensor, torch

WHAT_WORKS = (
    "Use ZeRO stage 1 or 2 with data parallelism alone, or shard the model with fully_shard (FSDP2)"
)


def engines_in(model: Any) -> list[Any]:
    """The results of ``deepspeed.initialize`` among ``model`` and its submodules."""
    engine_class = getattr(sys.modules.get("deepspeed"), "DeepSpeedEngine", ())
    return [module for module in model.modules() if isinstance(module, engine_class)]


def check_engine(engine: Any) -> None:
    """Raise ``ValueError`` unless each rank has the whole model, and we can move its masters."""
    stage = int(engine.zero_optimization_stage())
    ranks = torch.distributed.get_world_size()
    features = {
        f"ZeRO stage {stage}": stage not in (1, 2),
        "pipeline parallelism": engine.pipeline_parallelism,
        "expert parallelism": engine.has_moe_layers,
        "tensor parallelism": engine.mp_world_size > 1,
        "sequence parallelism": engine.sequence_parallel_size > 1,
        "ZenFlow": getattr(engine, "zenflow", False),  # older versions lack it
    }
    for feature, is_used in features.items():
        if is_used:
            raise ValueError(f"DeepSpeed's {feature} is not supported. {WHAT_WORKS}")
    if ranks > 1 and engine.zero_round_robin_gradients():
        raise ValueError(
            'set "round_robin_gradients": false in DeepSpeed\'s configuration. With that option, '
            "DeepSpeed would write a commit into the float32 copies of the wrong parameters"
        )


def refuse_hidden_engine(parameters: Mapping[str, Tensor]) -> None:
    """Raise ``ValueError`` if an engine that we cannot check has taken over these parameters."""
    if "deepspeed" not in sys.modules:
        return
    for name, parameter in parameters.items():
        # ZeRO 1 and 2 set the first attribute, and ZeRO 3 the second.
        if hasattr(parameter, "get_full_hp_param") or hasattr(parameter, "ds_tensor"):
            raise ValueError(
                f"the parameter {name!r} belongs to DeepSpeed. Call deepspeed.initialize first, "
                f"and pass its engine as the model, not a module inside of it. {WHAT_WORKS}"
            )


def move_masters(parameters: Iterable[Tensor]) -> None:
    """After a write to ``parameters``, move each master by as much as its parameter has moved.

    A master thus keeps its *remainder*: the sum of the steps that were too small for 16 bits.
    All ranks must call this together, with the same parameters in the same order.
    """
    deepspeed = sys.modules["deepspeed"]
    for parameter in parameters:
        master = deepspeed.utils.safe_get_full_fp32_param(parameter)
        if master is None:  # the optimizer does not train it
            continue
        written = parameter.data
        remainder = master.sub_(master.to(written.dtype))
        moved = remainder.add_(written)
        # A master must round to its parameter. The remainder of a much larger value, or of a NaN,
        # would spoil the commit that has just repaired it.
        fits = moved.to(written.dtype) == written
        deepspeed.utils.safe_set_full_fp32_param(parameter, torch.where(fits, moved, written))
