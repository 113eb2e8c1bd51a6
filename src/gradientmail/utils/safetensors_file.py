"""Writes and reads files of the safetensors format, a tensor at a time.

A file holds the header's length in 8 bytes (little endian), the header, and the tensors
(https://github.com/huggingface/safetensors#format). The header is JSON, ``{name: {"dtype", "shape",
"data_offsets"}}``, with offsets that count from its end. Payloads have the same header. This module
only copies bytes, so it works with every dtype.
"""

import json
import math
import os
from collections.abc import Buffer, Callable, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any, BinaryIO

from gradientmail.errors import ProtocolError
from gradientmail.utils.schema import TensorSpec

SHARD_BYTES = 5_000_000_000
"""A model in a folder is split into files with at most this many bytes of tensors."""
MOST_HEADER = 100_000_000
"""The safetensors library reads headers of at most this many bytes."""
LENGTH_BYTES = 8
METADATA = "__metadata__"
"""The header's key for free text; no tensor may have this name."""


@dataclass(frozen=True, slots=True)
class Slot:
    """The place of one tensor in a file or a payload: its bytes are ``buffer[start:stop]``."""

    dtype: str
    shape: tuple[int, ...]
    start: int
    stop: int

    @property
    def nbytes(self) -> int:
        """The size of the tensor's data in bytes."""
        return self.stop - self.start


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

    @property
    def is_whole(self) -> bool:
        """Whether the file is long enough to hold the tensor."""
        return self.start + self.tensor.nbytes <= self.path.stat().st_size

    def read(self) -> bytes:
        """Read the tensor's bytes; ``ProtocolError`` if the file is too short."""
        if not self.is_whole:
            raise ProtocolError(f"{self.path} is truncated: download or save it again")
        with self.path.open("rb") as file:
            file.seek(self.start)
            return file.read(self.tensor.nbytes)


def header_of(
    tensors: Sequence[TensorSpec | TensorEntry], metadata: Mapping[str, str] | None = None
) -> tuple[bytes, dict[str, Slot]]:
    """The bytes before the data of ``tensors``, which follow in this order, and their slots.

    Like the safetensors library, it writes compact JSON in UTF-8, padded to a multiple of 8 bytes.
    """
    spans = list(pairwise(accumulate((tensor.nbytes for tensor in tensors), initial=0)))
    entries: dict[str, object] = {METADATA: dict(metadata)} if metadata else {}
    for tensor, span in zip(tensors, spans, strict=True):
        entries[tensor.name] = {"dtype": tensor.dtype, "shape": tensor.shape, "data_offsets": span}
    text = json.dumps(entries, ensure_ascii=False, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    header = len(text).to_bytes(LENGTH_BYTES, "little") + text
    return header, {
        tensor.name: Slot(tensor.dtype, tensor.shape, len(header) + start, len(header) + stop)
        for tensor, (start, stop) in zip(tensors, spans, strict=True)
    }


def read_header(
    first_bytes: Callable[[int], bytes | memoryview], size: int, limit: int
) -> tuple[dict[str, Slot], int]:
    """Return the slots that a header claims, and where the data begins.

    ``first_bytes(n)`` reads the first ``n`` of all ``size`` bytes. Raises ``ValueError`` if the
    header is malformed. One of more than ``limit`` bytes is refused without being read.
    """
    length = int.from_bytes(first_bytes(LENGTH_BYTES), "little")
    base = LENGTH_BYTES + length
    if base > size:
        raise ValueError("it ends inside its header")
    if length > limit:
        raise ValueError(f"its header has {length} bytes, more than the {limit} it may have")
    try:
        entries = json.loads(str(first_bytes(base)[LENGTH_BYTES:], "utf-8")).items()
    except (ValueError, RecursionError, AttributeError):
        raise ValueError("its header is not a JSON object") from None
    return {name: _slot(name, entry, base) for name, entry in entries if name != METADATA}, base


def _slot(name: str, entry: Any, base: int) -> Slot:
    match entry:
        case {"dtype": str(dtype), "shape": [*shape], "data_offsets": [start, stop]}:
            if all(type(n) is int and 0 <= n < 2**63 for n in (*shape, start, stop)):
                return Slot(dtype, tuple(shape), base + start, base + stop)
    raise ValueError(f"its header has a malformed entry for {name!r:.100}")


def tensors_in(path: Path) -> Iterator[SavedTensor]:
    """The tensors of a file; ``ProtocolError`` if it has another format."""
    try:
        with path.open("rb") as file:
            size = path.stat().st_size
            slots, _ = read_header(lambda n: os.pread(file.fileno(), n, 0), size, MOST_HEADER)
    except ValueError:
        raise ProtocolError(f"{path} is not a safetensors file: is it fully downloaded?") from None
    for name, slot in slots.items():
        yield SavedTensor(TensorEntry(name, slot.dtype, slot.shape, slot.nbytes), path, slot.start)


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
            # The widest dtypes come first, so that every tensor is aligned to its element size.
            ordered = sorted(tensors, key=lambda tensor: (-tensor.element_bytes, tensor.name))
            header, slots = header_of(ordered, metadata)
            file.write(header)
            for tensor in tensors:
                source = tensor.copy_of or tensor.name
                places.setdefault(source, []).append((file, slots[tensor.name].start))
        yield write
        for file in opened:
            file.flush()
            os.fsync(file.fileno())
