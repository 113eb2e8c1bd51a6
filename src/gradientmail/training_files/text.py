"""The lines of a text file, whatever its encoding, its line ends and its compression."""

import bz2
import codecs
import gzip
import lzma
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

DECOMPRESSORS: dict[str, Callable[..., IO[Any]]] = {
    ".gz": gzip.open,
    ".bz2": bz2.open,
    ".xz": lzma.open,
}
BYTE_ORDER_MARKS = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32",  # first, since it begins with the mark of UTF-16
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
WESTERN = "cp1252"
"""The encoding in which Excel saves a CSV file in the Americas and in Western Europe."""
NOT_WESTERN = re.compile(
    r"""
    [\xa1-\xff]{4}                         # a word in another alphabet
    | [a-z][\xc0-\xd6\xd8-\xde\u017d]      # an accented capital that follows a small letter
    | [a-z][\xb3\xb9\xbe\xbf\u2021][a-z]   # a symbol inside a word
    | [a-z][\u201a\u201e]                  # an opening quote that follows a letter
    | [\xc2\xc3][\xa0-\xbf] | \xe2\u20ac   # UTF-8, in a file that mixes encodings
    | [\udc80-\udcff]                      # a byte that has no character
    """,
    re.VERBOSE,
)
"""What text in other encodings looks like when it is read as ``WESTERN``."""
UNDECODED = re.compile(r"[\udc80-\udcff]")
ADVICE = "save the file as UTF-8, or name its encoding with --encoding"


@dataclass(frozen=True)
class TextFile:
    """A file and its encoding. It can be read many times, and holds one line in memory."""

    path: Path
    encoding: str
    remark: str = ""
    """What the user should check, if the file does not prove its encoding."""

    def lines(self) -> Iterator[str]:
        """Yield the lines with Unix line ends. A byte that has no character is a ``ValueError``."""
        for number, line in _numbered_lines(self.path, self.encoding):
            if _is_undecoded(line):
                raise ValueError(f"line {number} is not {self.encoding}: {ADVICE}")
            yield line.removeprefix("\ufeff")  # concatenated files have a mark in later lines too


def format_of(path: Path) -> str:
    """The suffix that tells a file's format: ``.jsonl`` for ``a.JSONL.gz``."""
    if path.suffix.lower() in DECOMPRESSORS:
        path = path.with_suffix("")
    return path.suffix.lower()


def open_text(path: Path, encoding: str | None) -> TextFile:
    """Find a file's encoding: by its byte order mark, else ``encoding``, UTF-8 or ``WESTERN``."""
    with _open(path, "rb") as file:
        start = file.read(16)
    for mark, marked_encoding in BYTE_ORDER_MARKS.items():
        if start.startswith(mark):
            return TextFile(path, marked_encoding)
    if encoding:
        return TextFile(path, encoding)
    if b"\0" in start:
        raise ValueError(f"line 1 has zero bytes, as a workbook or UTF-16 has: {ADVICE}")
    for number, line in _numbered_lines(path, "utf-8"):
        if _is_undecoded(line):
            return _open_western(path, f"line {number} is not UTF-8")
    return TextFile(path, "utf-8")


def _open_western(path: Path, cause: str) -> TextFile:
    remark = ""
    for number, line in _numbered_lines(path, WESTERN):
        if line.isascii():
            continue
        if garbled := NOT_WESTERN.search(line):
            shown = _surroundings(garbled)
            raise ValueError(f"{cause}, and in {WESTERN} line {number} has {shown!r}: {ADVICE}")
        if not remark:
            shown = _surroundings(next(re.finditer(r"[^\x00-\x7f]", line)))
            remark = f"read as {WESTERN}; if {shown!r} in line {number} is wrong, pass --encoding"
    return TextFile(path, WESTERN, remark)


def _surroundings(found: re.Match[str]) -> str:
    start = max(found.start() - 15, 0)
    return found.string[start : found.end() + 15].strip()


def _is_undecoded(line: str) -> bool:
    return not line.isascii() and UNDECODED.search(line) is not None


def _numbered_lines(path: Path, encoding: str) -> Iterator[tuple[int, str]]:
    # A strict decoder fails on a whole block, and cannot tell the line.
    with _open(path, "rt", encoding=encoding, errors="surrogateescape") as file:
        yield from enumerate(file, 1)


def _open(path: Path, mode: str, **options: Any) -> IO[Any]:
    open_file = DECOMPRESSORS.get(path.suffix.lower(), open)
    return open_file(path, mode, **options)
