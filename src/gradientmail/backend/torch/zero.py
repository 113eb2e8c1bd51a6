"""Finds DeepSpeed's engines, and refuses those that would lose commits.

This module does not import DeepSpeed: a model can only hold classes that its program has imported.
"""

import sys
from collections.abc import Mapping
from typing import Any

from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.backend.torch.shards import is_partitioned
from gradientmail.utils.private_names import require

ROUND_ROBIN = "round_robin_gradients"
TESTED = "0.20"


def engines_in(model: Any) -> list[Any]:
    """The results of ``deepspeed.initialize`` among ``model`` and its submodules."""
    engine_class = getattr(sys.modules.get("deepspeed"), "DeepSpeedEngine", ())
    return [module for module in model.modules() if isinstance(module, engine_class)]


def check_engine(engine: Any) -> None:
    """Raise ``ValueError`` unless we can read and write the engine's parameters and masters."""
    _check_private_names(engine)
    optimizer = type(engine.optimizer)
    stage_3 = sys.modules["deepspeed"].runtime.zero.stage3.DeepSpeedZeroOptimizer_Stage3
    _refuse(
        {
            "pipeline parallelism": engine.pipeline_parallelism,
            "expert parallelism": engine.has_moe_layers,
            "tensor parallelism": engine.mp_world_size > 1,
            "sequence parallelism": engine.sequence_parallel_size > 1,
            "ZenFlow": getattr(engine, "zenflow", False),  # older versions lack it
            "offloading of parameters to NVMe": (
                getattr(engine.zero_offload_param(), "device", None) == "nvme"
            ),
            # Such variants step in the background, or partition over only some of the ranks.
            optimizer.__name__: stage_3 in optimizer.__mro__[1:],
        }
    )
    ranks = torch.distributed.get_world_size()
    if engine.zero_round_robin_gradients():
        _check_round_robin(engine.zero_optimization_stage(), ranks)


def _check_private_names(engine: Any) -> None:
    """Raise ``GradientMailError`` if DeepSpeed lacks an undocumented name that the backend uses.

    Otherwise a master or a partition would be overlooked, and the next step would undo a commit.
    """
    stage_3 = ["runtime.zero.stage3.DeepSpeedZeroOptimizer_Stage3"]
    require(sys.modules["deepspeed"], stage_3, "DeepSpeed", TESTED)
    stage = engine.zero_optimization_stage()
    parameters = list(engine.module.parameters())
    groups = getattr(engine.optimizer, "param_groups", ())
    stepped = {id(tensor) for group in groups for tensor in group["params"]}
    has_masters = bool(stepped) and stepped.isdisjoint(map(id, parameters))
    if stage == 3:
        require(parameters[0], ["ds_tensor", "ds_shape"], "DeepSpeed", TESTED)
        require(engine.optimizer, ["empty_partition_cache"], "DeepSpeed", TESTED)
    elif has_masters and stage == 0:
        require(engine.optimizer, ["fp16_groups"], "DeepSpeed", TESTED)
    elif has_masters and not any(hasattr(tensor, "get_full_hp_param") for tensor in parameters):
        require(parameters[0], ["get_full_hp_param"], "DeepSpeed", TESTED)


def check_config(config: Mapping[str, Any], ranks: int) -> None:
    """Raise as ``check_engine`` would, if DeepSpeed's configuration already shows the reason."""
    options = _zero_options(config)
    _refuse(
        {
            "tensor parallelism": (config.get("tensor_parallel") or {}).get("autotp_size", 1) > 1,
            "sequence parallelism": config.get("sequence_parallel_size", 1) > 1,
            "ZenFlow": options.get("zenflow") is not None,
            "offloading of parameters to NVMe": (
                (options.get("offload_param") or {}).get("device") == "nvme"
            ),
        }
    )
    if options.get(ROUND_ROBIN):
        _check_round_robin(options.get("stage"), ranks)


def turn_off_round_robin(config: Mapping[str, Any], ranks: int) -> bool:
    """Change ``config`` if that option would be refused. Return whether it was changed."""
    options = _zero_options(config)
    if not (options.get(ROUND_ROBIN) and _reorders_masters(options.get("stage"), ranks)):
        return False
    options[ROUND_ROBIN] = False
    return True


def refuse_hidden_engine(parameters: Mapping[str, Tensor]) -> None:
    """Raise ``ValueError`` if an engine that we cannot check has taken over these parameters."""
    if "deepspeed" not in sys.modules:
        return
    for name, parameter in parameters.items():
        if hasattr(parameter, "get_full_hp_param") or is_partitioned(parameter):
            raise ValueError(
                f"the parameter {name!r} belongs to DeepSpeed. Call deepspeed.initialize first, "
                "and pass its engine as the model, not a module inside of it"
            )


def _zero_options(config: Mapping[str, Any]) -> dict[str, Any]:
    options = config.get("zero_optimization")
    return options if isinstance(options, dict) else {}  # DeepSpeed also takes true or false


def _refuse(features: Mapping[str, object]) -> None:
    for feature, is_used in features.items():
        if is_used:
            raise ValueError(
                f"DeepSpeed's {feature} is not supported. Use ZeRO without it, or shard the model "
                "with fully_shard (FSDP2)"
            )


def _reorders_masters(stage: object, ranks: int) -> bool:
    """Whether round robin has an effect. DeepSpeed's public functions then miss the masters."""
    return stage in (1, 2) and ranks > 1


def _check_round_robin(stage: object, ranks: int) -> None:
    if _reorders_masters(stage, ranks):
        raise ValueError(
            f'set "{ROUND_ROBIN}": false in DeepSpeed\'s configuration. With that option, '
            "DeepSpeed would write a commit into the float32 copies of the wrong parameters"
        )
