"""Finds the processes that form one node.

This module imports PyTorch only in a program that uses process groups.
"""

import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from gradientmail.events import Callback
from gradientmail.node.arguments import Binding

if TYPE_CHECKING:
    from gradientmail.session.ranks.follower import Follower
    from gradientmail.session.ranks.leader import Leader


_PIPELINES = (
    "Pipeline stages cannot be one node: shard the whole model with fully_shard (FSDP2) or tensor "
    "parallelism instead"
)


def connect(
    model: object, group: object, binding: Binding, callbacks: Iterable[Callback] = ()
) -> "tuple[Leader | None, Follower | None]":
    """Connect this process to the other ranks of its node, waiting for them to arrive.

    Returns ``(leader, None)`` on the first rank, and ``(None, follower)`` on the others. A process
    that is a node by itself gets ``(None, None)``. Raises ``TypeError`` or ``ValueError`` for an
    unusable group or model.
    """
    members = _members(model, group)
    if members is None:
        return None, None
    from gradientmail.session.ranks.follower import Follower
    from gradientmail.session.ranks.leader import Leader
    from gradientmail.session.ranks.link import Link
    from gradientmail.session.ranks.part import Part
    from gradientmail.session.ranks.rendezvous import rendezvous

    link = Link(rendezvous(*members))
    part = Part(link, model, binding, callbacks)
    if link.is_leader:
        return Leader(link, part), None
    return None, Follower(link, part)


def _members(model: Any, group: object) -> tuple[list[int], Any] | None:
    """The global ranks of the node, and the process group whose timeout applies."""
    if any(base.__name__ == "_PipelineStageBase" for base in type(model).__mro__):
        raise ValueError(f"the model is a {type(model).__name__}. {_PIPELINES}")
    dist = _distributed()
    if group is not None and not (dist and isinstance(group, dist.ProcessGroup)):
        raise TypeError(
            "group must be a process group that this process is in, such as "
            f"torch.distributed.group.WORLD after init_process_group, not {group!r:.80}"
        )
    if not dist or not isinstance(model, sys.modules["torch"].nn.Module):
        if group is None:
            return None
        raise TypeError(f"group is for a torch.nn.Module, not for a {type(model).__name__}")
    from gradientmail.backend.torch.zero import engines_in

    if engines_in(model) and dist.get_world_size() > 1:
        if group is None:
            group = dist.group.WORLD
        elif dist.get_world_size(group) < dist.get_world_size():
            raise ValueError("all ranks of a DeepSpeed engine are one node: leave group out")
    mesh = max(_meshes(model), key=lambda mesh: mesh.size(), default=None)
    if group is not None:
        return dist.get_process_group_ranks(group), group
    if mesh is None:
        return None
    return sorted(mesh.mesh.flatten().tolist()), dist.group.WORLD


def has_ranks() -> bool:
    """Whether this process is one of several in a ``torch.distributed`` job."""
    dist = _distributed()
    return dist is not None and dist.get_world_size() > 1


def _distributed() -> Any:
    """``torch.distributed`` if this process has a default process group, else None."""
    dist = sys.modules.get("torch.distributed")
    return dist if dist is not None and dist.is_available() and dist.is_initialized() else None


def _meshes(model: Any) -> list[Any]:
    """The device meshes of the model's parameters; ``ValueError`` if they belong to a pipeline."""
    from gradientmail.backend.torch.shards import is_sharded, resharding

    reshard = resharding(model)
    reshard()  # after an evaluation, FSDP2 may still show whole tensors
    sharded = filter(is_sharded, model.parameters())
    meshes = list(dict.fromkeys(parameter.device_mesh for parameter in sharded))
    for mesh in meshes:
        root = getattr(mesh, "_root_mesh", None) or mesh
        for name, size in zip(root.mesh_dim_names or (), root.shape, strict=False):
            if size > 1 and (name == "pp" or name.startswith("pipe")):
                raise ValueError(
                    f"the model's device mesh has the dimension {name!r}. {_PIPELINES}"
                )
    return meshes


def check_no_replicas(model: Any) -> None:
    """For a session without ``group``, raise ``ValueError`` if DDP spans other ranks."""
    nn = sys.modules.get("torch.nn")
    if nn is None or not _distributed() or not isinstance(model, nn.Module):
        return
    ddp = nn.parallel.DistributedDataParallel
    wrappers = (module for module in model.modules() if isinstance(module, ddp))
    if any(wrapper.process_group.size() > 1 for wrapper in wrappers):
        raise ValueError(
            "DistributedDataParallel replicates the model over several ranks, and this session "
            "would load global weights into this rank's copy only. Make the Session on every rank, "
            "with group=torch.distributed.group.WORLD"
        )
