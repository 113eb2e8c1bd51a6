"""Which tensors a payload holds, and at which precision.

Quantized formats carry their scales beside the data, as ``<name>.scale``. ``arithmetic/formats.py``
defines their encoding.
"""

from collections.abc import Callable, Iterable

from gradientmail.arithmetic.stored import Stored
from gradientmail.utils.schema import BLOCK, TensorSpec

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


def stored_tensors(
    data: Callable[[str], memoryview], specs: Iterable[TensorSpec], dtype: str | None = None
) -> dict[str, Stored]:
    """View the tensors of a payload of precision ``dtype``, given the bytes of each by its name."""
    found = {}
    for spec in specs:
        encoding = format_of(spec, dtype)
        scale = data(scale_name(spec.name)) if encoding in QUANTIZED else None
        found[spec.name] = Stored(encoding, spec.count, data(spec.name), scale)
    return found


def _encoded_specs(spec: TensorSpec, dtype: str) -> list[TensorSpec]:
    if dtype == "F8_E4M3":
        scale = TensorSpec(scale_name(spec.name), "F32", ())
        return [TensorSpec(spec.name, dtype, spec.shape), scale]
    if dtype == "F4":
        blocks = (spec.count + BLOCK - 1) // BLOCK
        scale = TensorSpec(scale_name(spec.name), "F8_E8M0", (blocks,))
        return [TensorSpec(spec.name, dtype, (blocks * BLOCK,)), scale]
    return [TensorSpec(spec.name, dtype, spec.shape)]
