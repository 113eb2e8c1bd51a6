"""Detects tensors of a PyTorch model that share memory."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence

from gradientmail.backend.torch.chunks import torch
from gradientmail.backend.torch.shards import local
from gradientmail.runtime.signals import is_from_signal

type Tensors = Mapping[str, torch.Tensor]

type _Place = tuple[int, int, str]
"""A tensor's start address, end address and name."""


BYTE_ADDRESSED = ("cpu", "cuda")
"""On these devices ``data_ptr`` is an address. On others it may be a handle to a storage."""


class SeparateMemory:
    """Checks that no two tensors of a model share memory, on creation and at each ``check``."""

    def __init__(self, tensors: Callable[[], Tensors]) -> None:
        """Run the first check. ``tensors`` returns the model's current tensors."""
        self._tensors = tensors
        self._addresses: list[int] = []
        self.check()

    def check(self) -> None:
        """If a tensor has moved, run ``check_memory``, which may raise ``ValueError``."""
        tensors = self._tensors()
        addresses = list(map(_address, tensors.values()))
        if addresses != self._addresses:
            check_memory(tensors)
            self._addresses = addresses


def check_memory(tensors: Tensors) -> None:
    """Raise ``ValueError`` if two of ``tensors`` share an element.

    Adjacent views of one storage, such as a recurrent network's weights, are fine. Tensors of some
    subclasses have no memory of their own, and are skipped.
    """
    by_space: dict[tuple[torch.device, int], list[_Place]] = defaultdict(list)
    for name, tensor in tensors.items():
        start, storage = _address(tensor), 0
        if not start or not tensor.numel():
            continue
        if tensor.device.type not in BYTE_ADDRESSED:
            start = int(tensor.storage_offset()) * tensor.element_size()
            storage = tensor.untyped_storage().data_ptr()
        by_space[tensor.device, storage].append((start, start + _length(tensor), name))
    for places in by_space.values():
        for group in _reaching_into_each_other(sorted(places)):
            _check_group(group, tensors)


def _address(tensor: torch.Tensor) -> int:
    """The address of the tensor's first element, or 0 if it has no memory of its own."""
    try:
        return tensor.data_ptr()
    except Exception as error:  # a subclass without storage may raise any error
        if is_from_signal(error):
            raise
        return 0


def storage_of(tensor: torch.Tensor) -> int:
    """A number that all views of one storage share; 0 if the tensor has no memory of its own."""
    try:
        return local(tensor).untyped_storage().data_ptr()
    except Exception:  # a subclass without storage may raise any error
        return 0


def _length(tensor: torch.Tensor) -> int:
    """The number of bytes from the tensor's first element to the end of its last one."""
    sizes = zip(tensor.shape, tensor.stride(), strict=True)
    return (sum(stride * (size - 1) for size, stride in sizes) + 1) * tensor.element_size()


def _reaching_into_each_other(places: Sequence[_Place]) -> Iterator[list[_Place]]:
    """Split the sorted ``places`` into groups whose address ranges overlap."""
    group, end = list[_Place](), 0
    for place in places:
        if place[0] >= end and group:
            yield group
            group = list[_Place]()
        group.append(place)
        end = max(end, place[1])
    yield group


def _check_group(group: Sequence[_Place], tensors: Tensors) -> None:
    """Raise ``ValueError`` if two tensors of ``group`` share a byte.

    Address ranges can overlap without a shared byte, as the columns of a matrix do. So this marks
    the bytes that each tensor really uses.
    """
    if len(group) < 2:
        return
    begin, end = group[0][0], max(stop for _, stop, _ in group)
    marks = torch.zeros(end - begin, dtype=torch.bool, device="cpu")

    def marks_of(place: _Place) -> torch.Tensor:
        return _marks_of(marks, tensors[place[2]], place[0] - begin)

    for index, place in enumerate(group):
        if marks_of(place).any():
            marks.zero_()
            for other in group[:index]:  # find the first earlier tensor that overlaps this one
                marks_of(other).fill_(True)
                if marks_of(place).any():
                    raise ValueError(_shared(other[2], place[2]))
        marks_of(place).fill_(True)


def _marks_of(marks: torch.Tensor, tensor: torch.Tensor, start: int) -> torch.Tensor:
    """The view of ``marks`` that covers each byte of ``tensor`` once, from the offset ``start``."""
    width, strides = tensor.element_size(), tensor.stride()
    sizes = (size if stride else 1 for size, stride in zip(tensor.shape, strides, strict=True))
    return marks.as_strided((*sizes, width), (*(stride * width for stride in strides), 1), start)


def _shared(*names: str) -> str:
    first, second = sorted(names)
    return (
        f"the tensors {first!r} and {second!r} share memory, so that each commit would write one "
        "over the other; tie parameters by making them one (decoder.weight = encoder.weight, "
        "without .data), which is exchanged once, or clone one of them"
        + (". With PEFT, leave out ensure_weight_tying" if "lora_" in first else "")
    )
