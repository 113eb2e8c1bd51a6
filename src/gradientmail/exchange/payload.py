"""Payloads: tensors in one buffer, byte for byte as the safetensors library would write them.

The format (https://github.com/huggingface/safetensors#format): the header's length as 8 bytes
(little endian), the header, the data. The header is JSON, ``{name: {"dtype", "shape",
"data_offsets"}}``, offsets counting from the end of the header.

The library's own serializer sorts tensors by dtype, widest first, and then by name. It writes
compact JSON without escaping non-ASCII characters, and pads it with spaces to a multiple of 8
bytes. ``PayloadLayout`` writes the same bytes, which a test checks. With this order, every tensor
in an aligned buffer is aligned to its element size.
"""

import hashlib
import json
from collections.abc import Buffer, Iterable, Mapping
from dataclasses import dataclass
from itertools import accumulate
from types import MappingProxyType

from gradientmail.errors import PayloadCorrupt, ProtocolError
from gradientmail.exchange import fields
from gradientmail.utils.buffers import Take
from gradientmail.utils.schema import BITS, TensorSpec

_FILE_ORDER = ("F32", "BF16", "F16", "F8_E8M0", "F8_E4M3", "F4")
"""The safetensors library sorts a file's tensors by dtype, in this order."""

CACHE_LINE = 64
"""A cache line has this many bytes. A copy to an unaligned address takes a quarter longer."""
_LENGTH_BYTES = 8
_RESERVED = "__metadata__"
"""The header key that safetensors reserves for free text; no tensor may have this name."""


@dataclass(frozen=True, slots=True)
class Slot:
    """The place of one tensor in a payload: its bytes are ``buffer[start:stop]``."""

    dtype: str
    shape: tuple[int, ...]
    start: int
    stop: int

    @property
    def nbytes(self) -> int:
        """The size of the tensor's data in bytes."""
        return self.stop - self.start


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
        ends = [0, *accumulate(spec.nbytes for spec in ordered)]
        self.header = _header(ordered, ends)
        """The bytes before the data, including the length."""
        base = len(self.header)
        self.nbytes = base + ends[-1]
        self.slots: Mapping[str, Slot] = MappingProxyType(
            {
                spec.name: Slot(spec.dtype, spec.shape, base + start, base + stop)
                for spec, start, stop in zip(ordered, ends[:-1], ends[1:], strict=True)
            }
        )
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
        return self.nbytes - len(self.header) + _LENGTH_BYTES + self.most_header

    def check(self, buffer: Buffer) -> Mapping[str, Slot]:
        """Return the slots of ``buffer``, or raise ``PayloadCorrupt`` if its tensors differ.

        Any valid header is accepted, even if it orders the tensors differently, or has padding or
        free text. The data is not read. Memory use is bounded by ``most_header``, whatever the
        bytes are.
        """
        view = memoryview(buffer).cast("B")
        try:
            return self.slots if self.matches(view) else self._foreign(view)
        except ProtocolError as error:
            raise PayloadCorrupt(str(error)) from None

    def matches(self, view: memoryview) -> bool:
        """Whether a payload has this size and header, byte by byte."""
        return view.nbytes == self.nbytes and view[: len(self.header)] == self.header

    def _foreign(self, view: memoryview) -> Mapping[str, Slot]:
        """Parse a header that differs from ours. Return its slots in the order of the data."""
        entries, base = _read_header(view, limit=self.most_header)
        if entries.keys() != self.slots.keys():
            missing = self.slots.keys() - entries.keys()
            extra = entries.keys() - self.slots.keys()
            raise PayloadCorrupt(
                f"payload lacks tensors {fields.show(sorted(missing))} "
                f"and has others, {fields.show(sorted(extra))}"
            )
        found = {
            name: _read_slot(name, entries[name], expected, base)
            for name, expected in self.slots.items()
        }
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
    if spec.name == _RESERVED:
        raise ValueError(f"a tensor cannot be named {_RESERVED!r}: safetensors keeps that name")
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


def _header(ordered: list[TensorSpec], ends: list[int]) -> bytes:
    entries = {
        spec.name: {"dtype": spec.dtype, "shape": list(spec.shape), "data_offsets": [start, stop]}
        for spec, start, stop in zip(ordered, ends[:-1], ends[1:], strict=True)
    }
    text = json.dumps(entries, ensure_ascii=False, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(_LENGTH_BYTES, "little") + text


def _read_header(view: memoryview, limit: int) -> tuple[dict[str, object], int]:
    """Return the header's entries by tensor name, and the offset at which the data begins.

    A header of more than ``limit`` bytes is refused without being parsed.
    """
    if view.nbytes < _LENGTH_BYTES:
        raise PayloadCorrupt(
            f"payload of {view.nbytes} bytes is too short to hold its header's length"
        )
    length = int.from_bytes(view[:_LENGTH_BYTES], "little")
    base = _LENGTH_BYTES + length
    if base > view.nbytes:
        raise PayloadCorrupt(f"payload of {view.nbytes} bytes ends inside its header")
    entries = fields.parse(view[_LENGTH_BYTES:base], "payload's header", limit)
    if not isinstance(entries, dict):
        raise PayloadCorrupt("payload's header is not a JSON object")
    entries.pop(_RESERVED, None)
    return entries, base


_entry = {
    "dtype": fields.any_text,
    "shape": fields.sequence(fields.integer()),
    "data_offsets": fields.pair(fields.integer(), fields.integer()),
}


def _read_slot(name: str, entry: object, expected: Slot, base: int) -> Slot:
    where = f"payload's entry of tensor {name!r}"
    member = fields.instance(dict, _entry)(entry, where)
    start, stop = member["data_offsets"]
    if (member["dtype"], member["shape"]) != (expected.dtype, expected.shape):
        raise PayloadCorrupt(
            f"{where} says {member['dtype'][:16]!r} {str(list(member['shape'][:8]))[:80]}, "
            f"expected {expected.dtype!r} {list(expected.shape)}"
        )
    if stop - start != expected.nbytes:
        raise PayloadCorrupt(f"{where} has {stop - start} bytes, expected {expected.nbytes}")
    return Slot(expected.dtype, expected.shape, base + start, base + stop)
