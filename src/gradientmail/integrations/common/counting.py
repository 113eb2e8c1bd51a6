"""Counts the tokens or samples in a batch, which determine a node's weight in a round."""

from collections.abc import Callable, Mapping
from typing import Any, Literal

from torch import Tensor

from gradientmail.session.loop.batch_size import samples_in

type Counter = Callable[[Any], int | Tensor]
type Count = Literal["auto", "samples"] | Callable[[Any], Any]
"""The type of a callback's ``count`` argument.

It does not use ``Counter``, because LightningCLI would then reject most functions.
"""

IGNORED_LABEL = -100
"""The label that PyTorch's cross entropy leaves out by default: padding and prompts."""


def counter_for(count: Count) -> Counter:
    """Return the counting function that a callback's ``count`` argument selects."""
    if callable(count):
        return count
    if count not in ("auto", "samples"):
        raise ValueError(f'count must be "auto", "samples" or a function of a batch, not {count!r}')
    return tokens_or_samples_in if count == "auto" else samples_in


def tokens_or_samples_in(batch: object) -> int | Tensor:
    """Count the tokens that have a label or belong to a completion.

    If the batch has neither token labels nor a completion mask, count its samples.
    """
    if isinstance(batch, Mapping):
        labels = batch.get("shift_labels", batch.get("labels"))
        if isinstance(labels, Tensor) and labels.ndim == 2 and not labels.is_floating_point():
            return labels.ne(IGNORED_LABEL).sum()
        mask = batch.get("completion_mask")
        if isinstance(mask, Tensor):
            return mask.count_nonzero()
    return samples_in(batch)
