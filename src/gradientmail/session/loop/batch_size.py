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


class BatchSizes:
    """Recognizes an epoch's last, short batch.

    A batch's first axis need not count its examples, so the sizes must fit what the loader says.
    """

    def __init__(self, full: int, examples: int) -> None:
        """``full`` is the loader's batch size, and 0 if it has none."""
        self._full = full
        self._rest = examples % full if full else 0
        self._was_smaller = False
        self._has_had_full = False
        self.is_short = False
        """Whether the last batch was the short one."""

    def note(self, batch: object) -> None:
        """Note the batch that the loader has just yielded."""
        if not self._full:
            return
        samples = samples_or_one(batch)
        is_smaller = samples < self._full
        if samples > self._full or (is_smaller and self._was_smaller and not self._has_had_full):
            self._full = 0
        self._was_smaller = is_smaller
        self._has_had_full |= samples == self._full
        self.is_short = samples < self._full and (self._has_had_full or samples == self._rest)

    def put_back(self) -> None:
        """Note that the last batch may come again, so that it does not count as two small ones."""
        self._was_smaller = False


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
