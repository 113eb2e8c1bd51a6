"""Counts the examples in a batch of any structure."""

from collections.abc import Iterator, Mapping


def samples_in(batch: object) -> int:
    """Return the length of the first tensor, array or list of texts in the batch.

    A detection batch, which pairs the images with one target mapping per image, counts its images.
    """
    match batch:
        case [[first, *images], [Mapping(), *targets]] if len(images) == len(targets):
            # Two stacked tensors are more likely two views of each sample than two samples.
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


def samples_or_one(batch: object) -> int:
    """Like ``samples_in``, but a batch of an unknown structure counts as one sample."""
    try:
        return samples_in(batch)
    except TypeError:
        return 1


def _lengths(value: object) -> Iterator[int]:
    if shape := getattr(value, "shape", None):
        yield shape[0]
    elif isinstance(value, Mapping):
        for item in value.values():
            yield from _lengths(item)
    elif isinstance(value, (list, tuple)):
        if value and all(isinstance(item, str) for item in value):
            yield len(value)
        for item in value:
            yield from _lengths(item)
