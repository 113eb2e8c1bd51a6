"""Writes and reads files of the safetensors format, a tensor at a time.

A file holds the header's length in 8 bytes, then the header as JSON, then the tensors
(https://github.com/huggingface/safetensors#format). This module only copies bytes, so it works with
every dtype.
"""

import json
import math
import os
import struct
from collections.abc import Buffer, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from gradientmail.errors import ProtocolError

MOST_HEADER = 100_000_000
"""The safetensors library reads headers of at most this many bytes."""


@dataclass(frozen=True, slots=True)
class Stored:
    """One tensor of a file: ``dtype`` is the format's name for it."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    nbytes: int


@dataclass(frozen=True, slots=True)
class Located:
    """A tensor in an existing file. ``start`` is the offset of its first byte."""

    tensor: Stored
    path: Path
    start: int

    def read(self) -> bytes:
        """Read the tensor's bytes; ``ProtocolError`` if the file is too short."""
        if self.start + self.tensor.nbytes > self.path.stat().st_size:
            raise ProtocolError(f"{self.path} is truncated: download or save it again")
        with self.path.open("rb") as file:
            file.seek(self.start)
            return file.read(self.tensor.nbytes)


class Writer:
    """Writes the tensors of one file, in any order."""

    def __init__(
        self, file: BinaryIO, tensors: Iterable[Stored], metadata: Mapping[str, str]
    ) -> None:
        """Write the header."""
        entries: dict[str, object] = {"__metadata__": dict(metadata)}
        self._offsets: dict[str, int] = {}
        end = 0
        # Write the widest dtypes first, so that every tensor is aligned to its element size.
        for one in sorted(tensors, key=lambda one: (-_width(one), one.name)):
            self._offsets[one.name] = end
            offsets = [end, end + one.nbytes]
            entries[one.name] = {"dtype": one.dtype, "shape": one.shape, "data_offsets": offsets}
            end += one.nbytes
        header = json.dumps(entries, separators=(",", ":")).encode()
        header += b" " * (-len(header) % 8)
        self._file = file
        self._start = file.write(struct.pack("<Q", len(header)) + header)

    def write(self, name: str, data: Buffer) -> None:
        """Put one tensor in its place."""
        self._file.seek(self._start + self._offsets.pop(name))
        self._file.write(data)

    def finish(self) -> None:
        """Flush the file to the disk; ``ValueError`` if a tensor is missing."""
        if self._offsets:
            raise ValueError(f"{min(self._offsets)} was not written")
        self._file.flush()
        os.fsync(self._file.fileno())


def tensors_in(path: Path) -> Iterator[Located]:
    """The tensors of a file; ``ProtocolError`` if it has another format."""
    try:
        with path.open("rb") as file:
            (length,) = struct.unpack("<Q", file.read(8))
            entries = json.loads(file.read(min(length, MOST_HEADER)))
        entries.pop("__metadata__", None)
        for name, entry in entries.items():
            start, stop = entry["data_offsets"]
            tensor = Stored(name, entry["dtype"], tuple(entry["shape"]), stop - start)
            yield Located(tensor, path, 8 + length + start)
    except (struct.error, ValueError, TypeError, KeyError, AttributeError):
        raise ProtocolError(f"{path} is not a safetensors file: is it fully downloaded?") from None


def _width(one: Stored) -> int:
    """The bytes of one element, rounded down."""
    return one.nbytes // max(math.prod(one.shape), 1)
