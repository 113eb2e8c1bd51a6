"""Payloads: tensors in one buffer, byte for byte as the safetensors library would write them.

The library sorts tensors by dtype, widest first, and then by name. ``PayloadLayout`` writes the
same bytes, which a test checks. With this order, every tensor in an aligned buffer is aligned to
its element size.
"""

import hashlib
from collections.abc import Buffer, Iterable, Mapping
from types import MappingProxyType

from gradientmail.core.exchange import fields
from gradientmail.errors import PayloadCorrupt
from gradientmail.utils.buffers import Take
from gradientmail.utils.safetensors_file import LENGTH_BYTES, METADATA, Slot, header_of, read_header
from gradientmail.utils.schema import BITS, TensorSpec

_FILE_ORDER = tuple(BITS)
"""The safetensors library sorts a file's tensors by dtype, in this order."""

CACHE_LINE = 64
"""A cache line has this many bytes. A copy to an unaligned address takes a quarter longer."""


class PayloadLayout:
    """The safetensors header and the offsets of a set of tensors, shared by all their payloads."""

    __slots__ = ("header", "nbytes", "slots", "specs")

    def __init__(self, specs: Iterable[TensorSpec]) -> None:
        """Lay out ``specs``, given in any order; ``ValueError`` if no payload can hold them."""
        self.specs = tuple(specs)
        for spec in self.specs:
            _check_spec(spec)
        if len({spec.name for spec in self.specs}) != len(self.specs):
            raise ValueError("two tensors of a payload have the same name")
        ordered = sorted(self.specs, key=lambda spec: (_FILE_ORDER.index(spec.dtype), spec.name))
        header, slots = header_of(ordered)
        self.header = header
        """The bytes before the data, including the length."""
        self.nbytes = len(header) + sum(spec.nbytes for spec in ordered)
        self.slots: Mapping[str, Slot] = MappingProxyType(slots)
        """The tensors by name, in the order of the data."""

    def blank(self, take: Take) -> memoryview:
        """A buffer of ``nbytes`` from ``take``, with the header written and the data undefined.

        If ``take`` returns page-aligned memory, the data is aligned to a cache line.
        """
        lead = -len(self.header) % CACHE_LINE
        buffer = take(lead + self.nbytes)[lead:]
        buffer[: len(self.header)] = self.header
        return buffer

    @property
    def most_header(self) -> int:
        """The size limit for a header, in bytes. Other writers may add padding and free text."""
        return 8 * len(self.header) + 2**16

    @property
    def most_bytes(self) -> int:
        """The size limit for a whole payload, in bytes."""
        return self.nbytes - len(self.header) + LENGTH_BYTES + self.most_header

    def check(self, buffer: Buffer) -> Mapping[str, Slot]:
        """Return the slots of ``buffer``, or raise ``PayloadCorrupt`` if its tensors differ.

        Any valid header is accepted, even if it orders the tensors differently, or has padding or
        free text. The data is not read. Memory use is bounded by ``most_header``, whatever the
        bytes are.
        """
        view = memoryview(buffer).cast("B")
        try:
            return self.slots if self.matches(view) else self._foreign(view)
        except ValueError as error:
            raise PayloadCorrupt(f"payload of {view.nbytes} bytes: {error}") from None

    def matches(self, view: memoryview) -> bool:
        """Whether a payload has this size and header, byte by byte."""
        return view.nbytes == self.nbytes and view[: len(self.header)] == self.header

    def _foreign(self, view: memoryview) -> Mapping[str, Slot]:
        """Parse a header that differs from ours. Return its slots in the order of the data."""
        found, base = read_header(lambda nbytes: view[:nbytes], view.nbytes, self.most_header)
        if found.keys() != self.slots.keys():
            missing = self.slots.keys() - found.keys()
            extra = found.keys() - self.slots.keys()
            raise PayloadCorrupt(
                f"payload lacks tensors {fields.show(sorted(missing))} "
                f"and has others, {fields.show(sorted(extra))}"
            )
        for name, expected in self.slots.items():
            _check_slot(name, found[name], expected)
        slots = dict(sorted(found.items(), key=lambda item: (item[1].start, item[1].stop)))
        end = base
        for name, slot in slots.items():
            if slot.start != end:
                raise PayloadCorrupt(f"payload has a gap or an overlap before tensor {name!r}")
            end = slot.stop
        if end != view.nbytes:
            raise PayloadCorrupt(f"payload has {view.nbytes} bytes, its header describes {end}")
        return MappingProxyType(slots)


def sha256_hex(buffer: Buffer) -> str:
    """The sha256 of ``buffer`` as 64 lowercase hexadecimal digits. Hashing releases the GIL."""
    return hashlib.sha256(buffer).hexdigest()


def _check_spec(spec: TensorSpec) -> None:
    if spec.name == METADATA:
        raise ValueError(f"a tensor cannot be named {METADATA!r}: safetensors keeps that name")
    try:
        spec.name.encode()
    except UnicodeEncodeError:
        raise ValueError(f"tensor name {spec.name!r} cannot be encoded in UTF-8") from None
    if spec.dtype not in _FILE_ORDER:
        raise ValueError(f"tensor {spec.name!r} has dtype {spec.dtype!r}, not one of {_FILE_ORDER}")
    if any(size < 0 for size in spec.shape):
        raise ValueError(f"tensor {spec.name!r} has a negative size in its shape {spec.shape}")
    if spec.count * BITS[spec.dtype] % 8:
        raise ValueError(f"tensor {spec.name!r}, {spec}, does not fill whole bytes; pad it")


def _check_slot(name: str, slot: Slot, expected: Slot) -> None:
    where = f"payload's entry of tensor {name!r}"
    if (slot.dtype, slot.shape) != (expected.dtype, expected.shape):
        raise PayloadCorrupt(
            f"{where} says {slot.dtype[:16]!r} {str(list(slot.shape[:8]))[:80]}, "
            f"expected {expected.dtype!r} {list(expected.shape)}"
        )
    if slot.nbytes != expected.nbytes:
        raise PayloadCorrupt(f"{where} has {slot.nbytes} bytes, expected {expected.nbytes}")
