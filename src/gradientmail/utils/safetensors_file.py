"""Writes and reads files of the safetensors format, a tensor at a time.

A file holds the header's length in 8 bytes, then the header as JSON, then the tensors
(https://github.com/huggingface/safetensors#format). This module only copies bytes, so it works with
every dtype.
"""

import json
import math
import os
import struct
from collections.abc import Buffer, Callable, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from gradientmail.errors import ProtocolError

SHARD_BYTES = 5_000_000_000
"""A model in a folder is split into files with at most this many bytes of tensors."""
MOST_HEADER = 100_000_000
"""The safetensors library reads headers of at most this many bytes."""


@dataclass(frozen=True, slots=True)
class TensorEntry:
    """A tensor's entry in the header of a file. ``dtype`` is spelled as in the format."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    nbytes: int
    copy_of: str = ""
    """If set, ``writing`` fills this tensor along with the one of that name."""

    @property
    def element_bytes(self) -> int:
        """The size of one element; 0 for an empty tensor."""
        return self.nbytes // max(math.prod(self.shape), 1)


@dataclass(frozen=True, slots=True)
class SavedTensor:
    """A tensor in an existing file. ``start`` is the offset of its first byte."""

    tensor: TensorEntry
    path: Path
    start: int

    def read(self) -> bytes:
        """Read the tensor's bytes; ``ProtocolError`` if the file is too short."""
        if self.start + self.tensor.nbytes > self.path.stat().st_size:
            raise ProtocolError(f"{self.path} is truncated: download or save it again")
        with self.path.open("rb") as file:
            file.seek(self.start)
            return file.read(self.tensor.nbytes)


def tensors_in(path: Path) -> Iterator[SavedTensor]:
    """The tensors of a file; ``ProtocolError`` if it has another format."""
    try:
        with path.open("rb") as file:
            (length,) = struct.unpack("<Q", file.read(8))
            entries = json.loads(file.read(min(length, MOST_HEADER)))
        entries.pop("__metadata__", None)
        for name, entry in entries.items():
            start, stop = entry["data_offsets"]
            tensor = TensorEntry(name, entry["dtype"], tuple(entry["shape"]), stop - start)
            yield SavedTensor(tensor, path, 8 + length + start)
    except (struct.error, ValueError, TypeError, KeyError, AttributeError):
        raise ProtocolError(f"{path} is not a safetensors file: is it fully downloaded?") from None


def index_of(folder: Path, stem: str) -> Path:
    """The file that names the shard of each tensor, if the model has several."""
    return folder / f"{stem}.safetensors.index.json"


def shards_in(index: Path) -> set[Path]:
    """The files that an index names; none if it is missing or unreadable."""
    try:
        names = json.loads(index.read_bytes())["weight_map"].values()
        return {index.parent / name for name in names}
    except (OSError, ValueError, TypeError, KeyError, AttributeError):
        return set()


def sharded(
    folder: Path, stem: str, tensors: Sequence[TensorEntry]
) -> dict[Path, list[TensorEntry]]:
    """Split the tensors into files of ``folder``. If there are several, write their index."""
    shards: list[list[TensorEntry]] = [[]]
    size = 0
    for tensor in sorted(tensors, key=lambda tensor: tensor.name):
        if shards[-1] and size + tensor.nbytes > SHARD_BYTES:
            shards.append([])
            size = 0
        shards[-1].append(tensor)
        size += tensor.nbytes
    if len(shards) == 1:
        return {folder / f"{stem}.safetensors": shards[0]}
    files = {
        folder / f"{stem}-{number:05d}-of-{len(shards):05d}.safetensors": shard
        for number, shard in enumerate(shards, 1)
    }
    index = {
        "metadata": {"total_size": sum(tensor.nbytes for tensor in tensors)},
        "weight_map": {tensor.name: path.name for path, shard in files.items() for tensor in shard},
    }
    index_of(folder, stem).write_text(json.dumps(index, indent=2))
    return files


@contextmanager
def writing(
    files: Mapping[Path, Sequence[TensorEntry]], metadata: Mapping[str, str]
) -> Generator[Callable[[str, Buffer, int], None]]:
    """Create the files, and yield ``write(name, data, start)``.

    Call it for all bytes of each tensor, in any order. ``start`` counts from the tensor's first.
    """
    places: dict[str, list[tuple[BinaryIO, int]]] = {}

    def write(name: str, data: Buffer, start: int) -> None:
        for file, offset in places[name]:
            file.seek(offset + start)
            file.write(data)

    with ExitStack() as stack:
        opened = [stack.enter_context(path.open("wb")) for path in files]
        for file, tensors in zip(opened, files.values(), strict=True):
            offsets = _begin(file, tensors, metadata)
            for tensor in tensors:
                source = tensor.copy_of or tensor.name
                places.setdefault(source, []).append((file, offsets[tensor.name]))
        yield write
        for file in opened:
            file.flush()
            os.fsync(file.fileno())


def _begin(
    file: BinaryIO, tensors: Sequence[TensorEntry], metadata: Mapping[str, str]
) -> dict[str, int]:
    """Write the header, and return the offset of each tensor in the file."""
    entries: dict[str, object] = {"__metadata__": dict(metadata)}
    offsets: dict[str, int] = {}
    end = 0
    # The widest dtypes come first, so that every tensor is aligned to its element size.
    for tensor in sorted(tensors, key=lambda tensor: (-tensor.element_bytes, tensor.name)):
        offsets[tensor.name] = end
        span = [end, end + tensor.nbytes]
        entries[tensor.name] = {"dtype": tensor.dtype, "shape": tensor.shape, "data_offsets": span}
        end += tensor.nbytes
    header = json.dumps(entries, separators=(",", ":")).encode()
    header += b" " * (-len(header) % 8)
    start = file.write(struct.pack("<Q", len(header)) + header)
    return {name: start + offset for name, offset in offsets.items()}
