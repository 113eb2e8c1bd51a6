"""Warns that a model loaded from a run lacks its running statistics, such as BatchNorm's."""

from collections.abc import Collection

from gradientmail.backend.base import Parameters
from gradientmail.events import CheckpointCaution
from gradientmail.events.base import shown_names


def local_statistics(parameters: Parameters) -> set[str]:
    """The names of the buffers that stay on each node, except those that count as constants."""
    return set(parameters.local_buffers).difference(parameters.fingerprints())


def is_running_statistic(name: str) -> bool:
    """Whether a buffer has the name of the mean or variance of one of PyTorch's norm layers."""
    return name.rpartition(".")[2] in ("running_mean", "running_var")


def missing_statistics(buffers: Collection[str], lack: str) -> CheckpointCaution:
    """The warning that ``buffers`` are missing. ``lack`` begins it, as in "align cannot load"."""
    return CheckpointCaution(
        subject="statistics",
        detail=f"{lack} the buffers {shown_names(sorted(buffers))}, which are local to each node",
        advice="A model predicts badly without its running statistics: copy them from a node's "
        "model, or pass some batches through it in training mode. To store them in a run, use "
        'buffers="average"',
    )
