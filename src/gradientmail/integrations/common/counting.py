"""How many tokens or samples a batch holds, which decides a learner's weight in a round."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Literal

from torch import Tensor

type Counter = Callable[[Any], int | Tensor]
type Count = Literal["auto", "samples"] | Callable[[Any], Any]
"""A callback's argument ``count``. If it named ``Counter``, LightningCLI would refuse most
functions."""

IGNORED_LABEL = -100
"""The label that PyTorch's cross entropy leaves out by default: padding and prompts."""


def counter_for(count: Count) -> Counter:
    """The function that a callback's argument ``count`` names."""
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


def samples_in(batch: object) -> int:
    """The length of the first tensor, array or list of texts in the batch.

    A pair of images and one mapping of targets for each, as in detection, counts its images.
    """
    match batch:
        case [[first, *images], [Mapping(), *targets]] if len(images) == len(targets):
            # Two stacked tensors are more probably two views of each sample.
            if len(images) != 1 or getattr(first, "ndim", 0) == 3:
                return 1 + len(images)
        case _:
            pass
    for length in _lengths(batch):
        return length
    raise TypeError(
        f"the samples in a batch of type {type(batch).__name__} cannot be counted: give "
        "GradientMailCallback count=, a function that returns the number of samples in a batch"
    )


def _lengths(value: object) -> Iterator[int]:
    if shape := getattr(value, "shape", None):
        yield shape[0]
    elif isinstance(value, Mapping):
        for member in value.values():
            yield from _lengths(member)
    elif isinstance(value, (list, tuple)):
        if value and all(isinstance(member, str) for member in value):
            yield len(value)
        for member in value:
            yield from _lengths(member)
