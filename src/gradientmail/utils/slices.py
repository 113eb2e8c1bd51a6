"""A *slice* is a range of a large tensor's rows, which a run exchanges as a tensor of its own.

Its name says which: ``embed.weight[0:4096]``. Only this file knows that spelling. Payloads, merges
and records treat a slice like any tensor. Models, checkpoints and exports hold whole tensors.
"""

import re
from collections import defaultdict
from collections.abc import Container, Iterable
from dataclasses import dataclass, replace

from gradientmail.utils.schema import Schema, TensorSpec

_NAME = re.compile(r"(.*)\[(0|[1-9][0-9]*):([1-9][0-9]*)\]", re.DOTALL)


@dataclass(frozen=True, slots=True)
class SliceSpec(TensorSpec):
    """The description of a slice, which begins at the row ``start`` of the tensor ``whole``."""

    whole: TensorSpec
    start: int


def slice_of(whole: TensorSpec, start: int, stop: int) -> TensorSpec:
    """Describe the rows from ``start`` up to ``stop``. All rows are the tensor itself."""
    shape = (stop - start, *whole.shape[1:])
    if shape == whole.shape:
        return whole
    return SliceSpec(f"{whole.name}[{start}:{stop}]", whole.dtype, shape, whole, start)


def whole_of(spec: TensorSpec) -> TensorSpec:
    """Return the model's tensor that ``spec`` is, or is a slice of."""
    return spec.whole if isinstance(spec, SliceSpec) else spec


def with_dtype(spec: TensorSpec, dtype: str) -> TensorSpec:
    """Return the same tensor or slice in another format."""
    if isinstance(spec, SliceSpec):
        return replace(spec, dtype=dtype, whole=replace(spec.whole, dtype=dtype))
    return replace(spec, dtype=dtype)


def byte_offset(spec: TensorSpec) -> int:
    """Return where the bytes of ``spec`` begin among those of its whole tensor."""
    return spec.start * spec.nbytes // spec.shape[0] if isinstance(spec, SliceSpec) else 0


def is_slice_name(name: str) -> bool:
    """Whether ``name`` is spelled like the name of a slice."""
    return bool(_NAME.fullmatch(name))


def locate(name: str, tensors: Container[str]) -> tuple[str, slice | None]:
    """Return which of a model's ``tensors`` a run means by ``name``, and its rows; None for all."""
    match = None if name in tensors else _NAME.fullmatch(name)
    if match is None:
        return name, None
    return match[1], slice(int(match[2]), int(match[3]))


def whole_schema(specs: Iterable[TensorSpec]) -> Schema:
    """Return the schema of the model whose tensors and slices are ``specs``."""
    return tuple(sorted(set(map(whole_of, specs)), key=lambda spec: spec.name))


def stored_schema(specs: Iterable[TensorSpec]) -> Schema:
    """Return tensors and slices as a manifest lists them. ``read_slices`` is the inverse."""
    ordered = sorted(specs, key=lambda spec: spec.name)
    return tuple(TensorSpec(spec.name, spec.dtype, spec.shape) for spec in ordered)


def read_slices(stored: Schema) -> Schema:
    """Return the stored schema of a cut run, with a ``SliceSpec`` for each slice.

    Raises ``ValueError`` unless the slices of each tensor fit together, without a gap or overlap.
    """
    specs = {spec.name: spec for spec in stored}
    by_tensor: dict[str, list[tuple[slice, TensorSpec]]] = defaultdict(list)
    for spec in stored:
        tensor, rows = locate(spec.name, ())
        if rows is not None:
            by_tensor[tensor].append((rows, spec))
    for tensor, found in by_tensor.items():
        found.sort(key=lambda pair: pair[0].start)
        last_rows, last = found[-1]
        whole = replace(last, name=tensor, shape=(last_rows.stop, *last.shape[1:]))
        start = 0
        for rows, spec in found:
            expected = slice_of(whole, start, rows.stop)
            if tensor in specs or start >= rows.stop or stored_schema([expected]) != (spec,):
                raise ValueError(f"the slices of {tensor!r:.80} do not form one tensor")
            specs[spec.name] = expected
            start = rows.stop
    return tuple(specs.values())
