"""Compresses a payload: shuffles each tensor's bytes, then writes one zstd frame at level 1.

Shuffling writes the first byte of every element of a tensor, then the second byte of every element,
and so on. That puts the exponents side by side, where they compress well. The header is not
shuffled, nor are tensors whose elements take one byte or less.

Decompression does not trust its input. Its memory use is bounded by the expected payload's size,
whatever size the stored bytes claim. It accepts exactly one frame (RFC 8878) and no trailing bytes.

Import this module on first use, since it loads NumPy and zstandard.
"""

from collections.abc import Buffer, Callable, Mapping
from typing import Any

import numpy as np
import zstandard

from gradientmail.core.exchange.payload import PayloadLayout
from gradientmail.errors import PayloadCorrupt
from gradientmail.utils.buffers import Take
from gradientmail.utils.safetensors_file import Slot
from gradientmail.utils.schema import BITS

_LEVEL = 1
_CHUNK = 2**18
"""Tensors are shuffled in chunks of this many bytes, which fit into the processor's cache."""
_WINDOW = 2**23
"""Every decoder should support a window of this many bytes (RFC 8878, 3.1.1.1.2)."""


def compress(layout: PayloadLayout, payload: Buffer, take: Take) -> memoryview:
    """Compress a payload that has exactly ``layout``, into a buffer from ``take``.

    With one version of zstd, equal payloads give equal bytes.
    """
    source = memoryview(payload).cast("B")
    if source.nbytes != layout.nbytes:
        raise ValueError(f"payload has {source.nbytes} bytes, its layout {layout.nbytes}")
    source = _reordered(layout.slots, source, take, shuffle)
    out = take(_bound(layout.nbytes))
    compressor = zstandard.ZstdCompressor(level=_LEVEL)
    written = compressor.stream_reader(source, size=source.nbytes).readinto(out)
    return out[:written]


def decompress(layout: PayloadLayout, stored: Buffer, take: Take) -> memoryview:
    """Decompress a payload of ``layout`` into a buffer from ``take``.

    Raises ``PayloadCorrupt`` unless ``stored`` is exactly one frame that holds these tensors. Any
    valid header for them is accepted.
    """
    source = memoryview(stored).cast("B")
    try:
        nbytes = _check_frame(source, layout)
        out = _read_frame(source, take(nbytes or layout.most_bytes), nbytes)
    except zstandard.ZstdError as error:
        raise PayloadCorrupt(f"payload is not valid zstd: {error}") from None
    return _reordered(layout.check(out), out, take, unshuffle)


def _bound(nbytes: int) -> int:
    """The largest compressed size of ``nbytes`` (``ZSTD_compressBound``, rounded up)."""
    return nbytes + nbytes // 256 + 1024


def _check_frame(source: memoryview, layout: PayloadLayout) -> int | None:
    """Check the frame's sizes before decoding; return its content size, if it states one."""
    frame = zstandard.get_frame_parameters(source)
    nbytes = None if frame.content_size == zstandard.CONTENTSIZE_UNKNOWN else frame.content_size
    data = layout.nbytes - len(layout.header)
    if nbytes is not None and not data < nbytes <= layout.most_bytes:
        raise PayloadCorrupt(f"payload should have {layout.nbytes} bytes, not {nbytes}")
    blocks = 16 + layout.most_bytes // 256
    end = _frame_end(source, zstandard.frame_header_size(source), blocks)
    if frame.has_checksum:
        end += 4
    if end != source.nbytes:
        raise PayloadCorrupt("compressed payload is truncated or does not end with its frame")
    return nbytes


def _frame_end(source: memoryview, position: int, blocks: int) -> int:
    """The end of a frame whose first block is at ``position`` (RFC 8878, 3.1.1.2).

    The walk gives up after ``blocks`` blocks, which is more than any encoder makes.
    """
    for _ in range(blocks):
        if position + 3 > source.nbytes:
            break
        block = int.from_bytes(source[position : position + 3], "little")
        is_last = block & 1
        is_repeated_byte = (block >> 1) & 3 == 1
        content_bytes = 1 if is_repeated_byte else block >> 3
        position += 3 + content_bytes
        if is_last:
            return position
    raise PayloadCorrupt("compressed payload is truncated, or cut into too many blocks")


def _read_frame(source: memoryview, out: memoryview, nbytes: int | None) -> memoryview:
    """Decode the frame into ``out``; it must hold exactly ``nbytes``, if that is given."""
    # The decoder refuses a window above 2**WINDOWLOG_MAX bytes, though a frame may be larger.
    window = min(max(out.nbytes, _WINDOW), 2**zstandard.WINDOWLOG_MAX)
    decompressor = zstandard.ZstdDecompressor(max_window_size=window)
    reader = decompressor.stream_reader(source)
    read = reader.readinto(out)
    is_short = nbytes is not None and read != nbytes
    if is_short or reader.read(1):  # one more byte means that the frame is too long
        raise PayloadCorrupt(f"compressed payload does not hold {nbytes or out.nbytes} bytes")
    return out[:read]


# Shuffling


def _reordered(
    slots: Mapping[str, Slot],
    source: memoryview,
    take: Take,
    move: Callable[[memoryview, memoryview, int], None],
) -> memoryview:
    """A copy of ``source`` with ``move`` applied to each tensor; no copy if none would change."""
    wide = [slot for slot in slots.values() if 1 < BITS[slot.dtype] // 8 < slot.nbytes]
    if not wide:
        return source
    out = take(source.nbytes)
    copied = 0
    for slot in wide:
        out[copied : slot.start] = source[copied : slot.start]
        move(source[slot.start : slot.stop], out[slot.start : slot.stop], BITS[slot.dtype] // 8)
        copied = slot.stop
    out[copied:] = source[copied:]
    return out


def shuffle(source: memoryview, out: memoryview, width: int) -> None:
    """Write byte 0 of every ``width``-byte element, then byte 1 of every element, and so on.

    A cast to uint8 keeps the lowest byte, and is vectorized. So to get byte ``i`` of every element,
    it casts a view of the source at an offset of ``i`` bytes. The view would reach past the end of
    the last element, so that element is copied separately.
    """
    count = source.nbytes // width
    step = _CHUNK // width
    shifted = np.ndarray((width, count - 1), f"<u{width}", source, strides=(1, width))
    planes = np.frombuffer(out, np.uint8).reshape(width, count)
    for first in range(0, count - 1, step):
        chunk = slice(first, min(first + step, count - 1))
        np.copyto(planes[:, chunk], shifted[:, chunk], casting="unsafe")
    planes[:, -1] = np.frombuffer(source[-width:], np.uint8)


def unshuffle(source: memoryview, out: memoryview, width: int) -> None:
    """Undo the shuffle by joining bytes into 16-bit halves, and halves into elements."""
    elements = np.frombuffer(out, f"<u{width}")
    planes = np.frombuffer(source, np.uint8).reshape(width, -1)
    step = min(_CHUNK // width, len(elements))
    scratch = np.empty(step, "<u2")
    wide_count = step if width == 4 else 0  # 16-bit elements need neither of these arrays
    half = np.empty(wide_count, "<u2")
    whole = np.empty(wide_count, "<u4")
    for first in range(0, len(elements), step):
        chunk = planes[:, first : first + step]
        joined = elements[first : first + step]
        if width == 2:
            _join(chunk[0], chunk[1], joined, scratch)
            continue
        halves = half[: len(joined)]
        _join(chunk[0], chunk[1], halves, scratch)
        np.copyto(joined, halves)
        _join(chunk[2], chunk[3], halves, scratch)
        _put_above(halves, joined, whole)


def _join(low: Any, high: Any, out: Any, scratch: Any) -> None:
    """Fill ``out``: each element gets its lower half from ``low``, its upper half from ``high``."""
    np.copyto(out, low)
    _put_above(high, out, scratch)


def _put_above(high: Any, out: Any, scratch: Any) -> None:
    """Write ``high`` into the upper halves of the elements of ``out``, which are zero so far.

    ``high`` is widened with zeros and ORed in at an offset of half an element, which saves a shift.
    """
    half = high.itemsize
    widened = scratch[: len(out)]
    np.copyto(widened, high)
    later = out.view(np.uint8)[half:]
    np.bitwise_or(later, widened.view(np.uint8)[:-half], out=later)
