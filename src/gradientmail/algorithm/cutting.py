"""Cuts the largest tensors into slices of rows, so that all fragments have about the same size.

The other tensors are partitioned as usual, and slices then fill the fragments up to one level. So
an embedding spreads over all fragments. Its rare rows alone would make a fragment whose
pseudo-gradients vary too much in norm for outlier clipping.
"""

from collections.abc import Container, Sequence

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.algorithm.merging.spectral import BLOCK
from gradientmail.core.algorithm.partition import partition
from gradientmail.utils.schema import Schema, TensorSpec
from gradientmail.utils.slices import SliceSpec, is_slice_name, slice_of

TOLERANCE = 0.1
"""No more tensors are cut once the largest fragment is at most this share above the mean."""
STRIPS = 32
"""Rows are assigned in strips, of which about this many make a fragment."""


def fragment_specs(schema: Schema, options: DiLoCo, buffers: Container[str] = ()) -> list[Schema]:
    """Return the tensors and slices of each fragment of a new run, sorted by name.

    With ``cut_tensors``, as few of the largest tensors are cut as make the fragments about equal.
    ``buffers`` stay whole, since some of their rules need all elements.
    """
    best = _fragments(schema, options, cut=())
    if not options.cut_tensors or any(is_slice_name(spec.name) for spec in schema):
        return best
    mean = _nbytes(schema) / options.fragments
    cuttable = (spec for spec in schema if spec.shape and spec.name not in buffers)
    large = [spec for spec in cuttable if spec.nbytes > TOLERANCE * mean]
    large.sort(key=lambda spec: (-spec.nbytes, spec.name))
    for count in range(1, len(large) + 1):
        if _largest(best) <= (1 + TOLERANCE) * mean:
            break
        best = min(best, _fragments(schema, options, cut=large[:count]), key=_largest)
    return best


def needs_cut(schema: Schema, options: DiLoCo, buffers: Container[str] = ()) -> bool:
    """Whether a new run with these options has a slice."""
    fragments = fragment_specs(schema, options, buffers)
    return any(isinstance(spec, SliceSpec) for specs in fragments for spec in specs)


def _fragments(schema: Schema, options: DiLoCo, cut: Sequence[TensorSpec]) -> list[Schema]:
    """Partition the tensors that stay whole, and add the slices of those in ``cut``."""
    whole = {spec.name: spec for spec in schema}
    for spec in cut:
        del whole[spec.name]
    fragments: list[list[TensorSpec]] = []
    if whole or not cut:
        groups = partition(list(whole.values()), options.partition, options.fragments)
        fragments = [[whole[name] for name in names] for names in groups]
    strip_bytes = _nbytes(schema) // (options.fragments * STRIPS)
    for spec in sorted(cut, key=_row_bytes, reverse=True):  # short rows level what long ones leave
        missing = min(options.fragments - len(fragments), spec.shape[0])
        fragments.extend([] for _ in range(missing))
        _deal_rows(spec, fragments, strip_bytes)
    return [tuple(sorted(specs, key=lambda spec: spec.name)) for specs in fragments if specs]


def _deal_rows(spec: TensorSpec, fragments: list[list[TensorSpec]], strip_bytes: int) -> None:
    """Give each strip of a tensor to the smallest fragment. A fragment's strips are one slice."""
    strip_rows = max(strip_bytes // _row_bytes(spec), 1)
    if strip_rows > BLOCK:  # then the blocks of ``Spectral`` and of F4 lie as in the whole tensor
        strip_rows -= strip_rows % BLOCK
    loads = [_nbytes(specs) for specs in fragments]
    dealt = [0] * len(fragments)
    for _ in range(0, spec.shape[0], strip_rows):
        smallest = loads.index(min(loads))
        loads[smallest] += strip_rows * _row_bytes(spec)
        dealt[smallest] += strip_rows
    start = 0
    for specs, rows in zip(fragments, dealt, strict=True):
        if rows:
            specs.append(slice_of(spec, start, min(start + rows, spec.shape[0])))
            start += rows


def _row_bytes(spec: TensorSpec) -> int:
    return spec.nbytes // spec.shape[0]


def _nbytes(specs: Sequence[TensorSpec]) -> int:
    return sum(spec.nbytes for spec in specs)


def _largest(fragments: Sequence[Schema]) -> int:
    return max(map(_nbytes, fragments))
