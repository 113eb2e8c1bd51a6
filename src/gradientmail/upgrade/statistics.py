"""Runs up to 0.10.0 may lack a model's running statistics. Their manifests name those."""

from collections.abc import Container, Iterable

from gradientmail.events import CheckpointCaution
from gradientmail.events.base import shown_names

SUFFIX = "[s]"


def missing_statistics(
    untrained: Iterable[tuple[str, str]], held: Container[str]
) -> list[CheckpointCaution]:
    """Return a warning if a run with these ``untrained`` entries has never ``held`` them."""
    named = (key.removesuffix(SUFFIX) for key, _ in untrained if key.endswith(SUFFIX))
    missing = sorted(name for name in named if name not in held)
    detail = f"an earlier release has left the buffers {shown_names(missing)} out of this run"
    advice = "Copy them from a node's model, or pass some batches through it in training mode"
    return (
        [CheckpointCaution(subject="statistics", detail=detail, advice=advice)] if missing else []
    )
