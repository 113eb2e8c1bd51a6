"""Which tensors a payload holds, and at which precision.

Quantized formats carry their scales beside the data, as ``<name>.scale``. ``Backend.encode``
documents their encoding.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from gradientmail.backend.base import Array, Backend
from gradientmail.runtime.buffers import Take
from gradientmail.runtime.exiting import until_stopped
from gradientmail.schema import BLOCK, TensorSpec

QUANTIZED = ("F8_E4M3", "F4")
"""The formats that need a scale."""

LARGEST_QUANTIZED = 2.0**127
"""Quantizing a value of at most this magnitude never rounds it beyond fp32's range."""

LARGEST = {"F32": 3.4028234663852886e38, "F16": 65504.0, "BF16": 3.3895313892515355e38}
"""The largest finite value of each plain format."""


class ExactSpec(TensorSpec):
    """A tensor whose deltas and updates stay F32, even if the run rounds those of other tensors.

    Rounding the change of a running variance could make the variance negative.
    """


def format_of(spec: TensorSpec, dtype: str | None) -> str:
    """The format of one tensor in a payload of precision ``dtype``. None means its own dtype."""
    if dtype is None:
        return spec.dtype
    return "F32" if isinstance(spec, ExactSpec) else dtype


def largest(dtype: str) -> float:
    """The largest magnitude that stays finite when it is encoded as ``dtype`` and decoded."""
    return LARGEST.get(dtype, LARGEST_QUANTIZED)


def scale_name(name: str) -> str:
    """The name of the scales of the tensor ``name`` in a payload."""
    return f"{name}.scale"


def delta_specs(specs: Iterable[TensorSpec], dtype: str | None) -> tuple[TensorSpec, ...]:
    """The tensors in a delta payload of precision ``dtype``. None means each parameter's own dtype.

    Raises ``ValueError`` if a parameter is named ``<name>.scale``, and the quantized parameter
    ``<name>`` needs that name for its scales.
    """
    found = [part for spec in specs for part in _encoded_specs(spec, format_of(spec, dtype))]
    names = [spec.name for spec in found]
    if len(set(names)) != len(names):
        taken = sorted({name for name in names if names.count(name) > 1})
        raise ValueError(
            f"the parameter {taken[0]!r} has the name that the scales of another parameter need at "
            f"{dtype}; rename it, or choose F32, F16 or BF16"
        )
    return tuple(found)


def update_specs(specs: Iterable[TensorSpec], dtype: str | None) -> tuple[TensorSpec, ...]:
    """The tensors in a commit's update. If ``dtype`` is None, commits carry no update."""
    return () if dtype is None else delta_specs(specs, dtype)


def theta_is_master(spec: TensorSpec, commit_dtype: str | None) -> bool:
    """Whether Θ is its own master: the parameter is F32, and commits carry no update."""
    return spec.dtype == "F32" and commit_dtype is None


def outer_specs(specs: Iterable[TensorSpec], *, commit_dtype: str | None) -> tuple[TensorSpec, ...]:
    """The outer state's tensors: an fp32 momentum, and an fp32 master unless Θ is the master."""
    found = []
    for spec in specs:
        found.append(TensorSpec(f"momentum.{spec.name}", "F32", spec.shape))
        if not theta_is_master(spec, commit_dtype):
            found.append(TensorSpec(f"master.{spec.name}", "F32", spec.shape))
    return tuple(found)


def encode_tensors(
    backend: Backend,
    arrays: Mapping[str, Array],
    specs: Iterable[TensorSpec],
    dtype: str | None,
    out: Mapping[str, Array],
) -> None:
    """Encode the F32 ``arrays`` as ``dtype`` into ``out``, which has the ``delta_specs`` layout."""
    for spec in specs:
        form = format_of(spec, dtype)
        scale = out[scale_name(spec.name)] if form in QUANTIZED else None
        backend.encode(arrays[spec.name], form, out[spec.name], scale)


def encode_difference(
    backend: Backend,
    left: Mapping[str, Array],
    right: Mapping[str, Array],
    specs: Iterable[TensorSpec],
    dtype: str | None,
    out: Mapping[str, Array],
    take: Take,
) -> list[str]:
    """Encode ``left − right`` as ``dtype`` into ``out``, which has the ``delta_specs`` layout.

    ``left`` and ``right`` are F32, F16 or BF16. Without quantization ``out`` may be ``right``.
    With quantization it returns the names of the tensors whose difference is not finite; their
    output is undefined.
    """
    bad = []
    for spec in until_stopped(specs):
        x, y, data = left[spec.name], right[spec.name], out[spec.name]
        if dtype not in QUANTIZED:
            backend.subtract(x, y, data)
            continue
        if isinstance(spec, ExactSpec):
            backend.subtract(x, y, data)
            is_finite = backend.is_finite(data)
        else:
            scale, blank = out[scale_name(spec.name)], partial(fp32_array, backend, spec, take)
            is_finite = backend.encode_difference(x, y, dtype, data, scale, blank)
        if not is_finite:
            bad.append(spec.name)
    return bad


def decode_tensors(
    backend: Backend,
    arrays: Mapping[str, Array],
    dtype: str | None,
    specs: Sequence[TensorSpec],
    blank: Callable[[TensorSpec], Array],
) -> dict[str, Array]:
    """Decode a payload with the ``delta_specs`` layout into F32, F16 or BF16 arrays.

    Arrays of an F32, F16 or BF16 payload are returned without a copy. All tensors of a quantized
    payload are written into F32 arrays from ``blank``.
    """
    if dtype not in QUANTIZED:
        return {spec.name: arrays[spec.name] for spec in specs}
    decoded = {}
    for spec in until_stopped(specs):
        decoded[spec.name] = blank(spec)
        if isinstance(spec, ExactSpec):
            backend.encode(arrays[spec.name], "F32", decoded[spec.name], None)
        else:
            scale = arrays[scale_name(spec.name)]
            backend.decode(arrays[spec.name], dtype, scale, decoded[spec.name])
    return decoded


def fp32_array(backend: Backend, spec: TensorSpec, take: Take) -> Array:
    """An uninitialized F32 array of the parameter's shape, in a buffer from ``take``."""
    return backend.array(take(4 * spec.count), "F32", spec.shape)


def _encoded_specs(spec: TensorSpec, dtype: str) -> list[TensorSpec]:
    if dtype == "F8_E4M3":
        scale = TensorSpec(scale_name(spec.name), "F32", ())
        return [TensorSpec(spec.name, dtype, spec.shape), scale]
    if dtype == "F4":
        blocks = -(-spec.count // BLOCK)
        scale = TensorSpec(scale_name(spec.name), "F8_E8M0", (blocks,))
        return [TensorSpec(spec.name, dtype, (blocks * BLOCK,)), scale]
    return [TensorSpec(spec.name, dtype, spec.shape)]
