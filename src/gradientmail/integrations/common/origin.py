"""What a callback notes in each checkpoint, so that a later training knows what it may take."""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, Self

from gradientmail.data.contents import digest
from gradientmail.loops.rates import innermost


@dataclass(frozen=True, slots=True, kw_only=True)
class Origin:
    """The training that has saved a checkpoint. Only runs with a length note it."""

    run: str
    """The run's id. A fork has another."""
    folder: str
    """The ``inner_name`` of the node's folder."""
    optimizer: str
    """The result of ``state_digest`` before the training."""
    ranks: int
    step_samples: int
    """The examples in one step of all ranks."""
    planned_steps: float
    round: int | None = None
    """The newest round that the model held; None if the node had left without waiting."""
    is_commit: bool = False
    """Whether the node had left the run, so that the model was just that round's commit."""

    @classmethod
    def read(cls, stored: object) -> Self | None:
        """None unless ``stored`` has all fields. A later version may store more."""
        names = [field.name for field in fields(cls)]
        if not isinstance(stored, Mapping) or not stored.keys() >= set(names):
            return None
        return cls(**{name: stored[name] for name in names})


def optimizer_digest(optimizers: list[Any]) -> str:
    """Names the optimizers, and the numbers that a script has given them before any scheduler.

    A checkpoint holds such numbers too, and loading it would undo the user's change of a rate.
    """
    settings: list[object] = []
    for optimizer in map(innermost, optimizers):
        settings.append(type(optimizer).__name__)
        defaults = getattr(optimizer, "defaults", {})
        settings.append(
            sorted(item for item in defaults.items() if type(item[1]) in (float, tuple))
        )
        for group in optimizer.param_groups:
            rate = group.get("initial_lr", group.get("lr"))
            settings.append([float(rate or 0), float(group.get("weight_decay") or 0)])
    return digest(settings)


def state_digest(optimizers: list[Any]) -> str:
    """Like ``optimizer_digest``, but also equal only if a saved state has the right size."""
    sizes = [len(group["params"]) for optimizer in optimizers for group in optimizer.param_groups]
    return digest([optimizer_digest(optimizers), sizes])
