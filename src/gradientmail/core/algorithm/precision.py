"""Which tensors a payload holds, and at which precision.

Quantized formats carry their scales beside the data, as ``<name>.scale``. ``Backend.encode``
documents their encoding.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial

from gradientmail.backend.base import Array, Backend
from gradientmail.utils.buffers import HOST, Take
from gradientmail.utils.pool import each_piece, each_tensor
from gradientmail.utils.schema import BITS, BLOCK, TensorSpec

QUANTIZED = ("F8_E4M3", "F4")
"""The formats that need a scale."""

LARGEST_QUANTIZED = 2.0**127
"""Quantizing a value of at most this magnitude never rounds it beyond fp32's range."""

LARGEST = {"F32": 3.4028234663852886e38, "F16": 65504.0, "BF16": 3.3895313892515355e38}
"""The largest finite value of each plain format."""


def format_of(spec: TensorSpec, dtype: str | None) -> str:
    """The format of one tensor in a payload of precision ``dtype``. None means its own dtype."""
    if dtype is None:
        return spec.dtype
    return "F32" if spec.is_exact else dtype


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
        encoding = format_of(spec, dtype)
        scale = out[scale_name(spec.name)] if encoding in QUANTIZED else None
        backend.encode(arrays[spec.name], encoding, out[spec.name], scale)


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

    def encode(spec: TensorSpec) -> bool:
        """Encode one tensor's difference; return False if it was found not to be finite."""
        minuend = left[spec.name]
        subtrahend = right[spec.name]
        data = out[spec.name]
        encoding = format_of(spec, dtype)
        if encoding not in QUANTIZED:
            backend.subtract(minuend, subtrahend, data)
            return dtype not in QUANTIZED or backend.is_finite(data)
        scale = out[scale_name(spec.name)]
        make_scratch = partial(fp32_array, backend, spec, take)
        return backend.encode_difference(minuend, subtrahend, encoding, data, scale, make_scratch)

    finite = each_tensor(encode, specs)
    return [name for name, is_finite in finite.items() if not is_finite]


@dataclass(frozen=True, slots=True)
class Encoded:
    """Reads a pseudo-gradient's or an update's tensors from a payload, dequantizing if need be."""

    data: Callable[[str], memoryview]
    """Returns the bytes of the payload's tensor of that name."""
    dtype: str | None

    def piece(self, backend: Backend, spec: TensorSpec, start: int, stop: int, take: Take) -> Array:
        """Read a tensor's flat elements from ``start``, a multiple of 32, to ``stop``."""
        return self.whole(backend, replace(spec, shape=(stop - start,)), take, start)

    def whole(self, backend: Backend, spec: TensorSpec, take: Take, start: int = 0) -> Array:
        """Read a tensor. If it is quantized, it is decoded into a buffer from ``take``."""
        data, scale = self.arrays(backend, spec, start)
        if scale is None:
            return data
        out = fp32_array(backend, spec, take)
        backend.decode(data, format_of(spec, self.dtype), scale, out)
        return out

    def squares(self, backend: Backend, specs: Iterable[TensorSpec]) -> dict[str, float]:
        """``Σ x²`` of each tensor. It is finite if and only if all elements are."""

        def of_piece(spec: TensorSpec, start: int, stop: int) -> float:
            spec = replace(spec, shape=(stop - start,))
            data, scale = self.arrays(backend, spec, start)
            if scale is None:
                return backend.sum_of_squares(data)
            make_scratch = partial(fp32_array, backend, spec, HOST.take)
            return backend.decoded_squares(data, format_of(spec, self.dtype), scale, make_scratch)

        def of_tensor(spec: TensorSpec) -> float:
            return sum(each_piece(partial(of_piece, spec), spec.count), 0.0)

        return each_tensor(of_tensor, specs)

    def arrays(self, backend: Backend, spec: TensorSpec, start: int) -> tuple[Array, Array | None]:
        """The data and the scale, if any, of ``spec.count`` elements from ``start`` on."""
        encoding = format_of(spec, self.dtype)
        data_offset = start * BITS[encoding] // 8
        scale_offset = start // BLOCK if encoding == "F4" else 0
        parts = _encoded_specs(spec, encoding)
        arrays = []
        for part, offset in zip(parts, (data_offset, scale_offset), strict=False):
            buffer = self.data(part.name)[offset : offset + part.nbytes]
            arrays.append(backend.array(buffer, part.dtype, part.shape))
        return arrays[0], arrays[1] if encoding in QUANTIZED else None


def fp32_array(backend: Backend, spec: TensorSpec, take: Take) -> Array:
    """An uninitialized F32 array of the parameter's shape, in a buffer from ``take``."""
    return backend.array(take(4 * spec.count), "F32", spec.shape)


def _encoded_specs(spec: TensorSpec, dtype: str) -> list[TensorSpec]:
    if dtype == "F8_E4M3":
        scale = TensorSpec(scale_name(spec.name), "F32", ())
        return [TensorSpec(spec.name, dtype, spec.shape), scale]
    if dtype == "F4":
        blocks = (spec.count + BLOCK - 1) // BLOCK
        scale = TensorSpec(scale_name(spec.name), "F8_E8M0", (blocks,))
        return [TensorSpec(spec.name, dtype, (blocks * BLOCK,)), scale]
    return [TensorSpec(spec.name, dtype, spec.shape)]
