"""What a callback records in each checkpoint, so that a restart knows what it may restore."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Self

from gradientmail.features.admission.jobs import Settings


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointOrigin:
    """The metadata that a callback adds to a checkpoint: its run, node, round and settings.

    A restart uses it to decide what it may restore. Only runs with ``total_samples`` record it.
    """

    run: str
    """The run's id. A fork has a different one."""
    folder: str
    """The ``inner_name`` of the node's folder."""
    ranks: int
    step_samples: int
    """The number of examples in one step, summed over all ranks."""
    planned_steps: float
    round: int | None = None
    """The newest round that the model held; None if the node had left without waiting."""
    is_commit: bool = False
    """Whether the node had left the run, so that the model was exactly that round's commit."""
    is_completed: bool = False
    """Whether this ``fit`` call was one stage of a longer run, and finished all its steps."""
    settings: Settings = field(default_factory=dict)
    """The script's settings when training began."""
    trained: list[str] | None = None
    """The entries of the model's state to restore, because training has changed them."""

    @classmethod
    def read(cls, stored: object) -> Self | None:
        """Parse ``stored``; return None if required fields are missing. Ignores unknown ones."""
        if not isinstance(stored, Mapping):
            return None
        names = stored.keys() & {field.name for field in fields(cls)}
        try:
            return cls(**{name: stored[name] for name in names})
        except TypeError:
            return None
