"""The rows of CSV and TSV files, as spreadsheets, programs and people save them."""

import csv
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

from gradientmail.training_files.columns import Rows, find_layout
from gradientmail.training_files.text import TextFile

SEPARATORS = {".csv": ",;\t|", ".tsv": "\t,;|", ".txt": "\t"}
"""By suffix. Excel's "Unicode Text" is a table whose name ends in ``.txt``."""
HEADER_WITHIN_LINES = 30
MAX_CELL_CHARACTERS = 2**24
"""A limit keeps a quote that is never closed from drawing the whole file into memory."""
QUOTED_CELL = re.compile(r'"(?:[^"]|"")*+"')


@dataclass(frozen=True)
class TableHeader:
    """A candidate for the header of a CSV or TSV file: one line, split into column names."""

    line: int
    separator: str
    cells: tuple[str, ...]
    is_spaced: bool
    """Whether a space follows each separator. Such spaces are no part of the table's cells."""

    @property
    def names(self) -> list[str]:
        """The names of the columns. One that has none is called by its number: ``column3``."""
        return [cell or f"column{number}" for number, cell in enumerate(self.cells, 1)]

    @property
    def filled(self) -> int:
        """The number of cells that are not empty."""
        return len(self.cells) - self.cells.count("")


def find_header(file: TextFile, separators: str, wanted: Sequence[str]) -> TableHeader | None:
    """The early line that names the columns, else the first with several cells. None if empty."""
    csv.field_size_limit(max(csv.field_size_limit(), MAX_CELL_CHARACTERS))
    candidates = list(_possible_headers(file, separators))

    def rank(header: TableHeader) -> tuple[int, int, int]:
        matches = len(find_layout(header.names, wanted))
        fullest_above = max(
            (other.filled for other in candidates if other.line < header.line), default=0
        )
        # A row of data may have the cell "text" too. Unlike a header, it follows a full row.
        if matches == 1 and fullest_above >= max(header.filled, 2):
            matches = 0
        if matches:
            return matches, -header.line, header.filled
        return 0, min(header.filled, 2), -header.line

    return max(candidates, key=rank, default=None)


def _possible_headers(file: TextFile, separators: str) -> Iterator[TableHeader]:
    for number, line in enumerate(islice(file.lines(), HEADER_WITHIN_LINES), 1):
        if not line.strip():
            continue
        for separator in separators:
            cells = next(csv.reader([line], delimiter=separator, skipinitialspace=True))
            is_spaced = 0 < line.count(separator + " ") == len(cells) - 1
            yield TableHeader(number, separator, _stripped(cells), is_spaced)


def table_rows(file: TextFile, header: TableHeader) -> Rows:
    """Yield the rows below the header. All cells are text. A broken row is a ``ValueError``."""
    names = header.names
    reader = csv.reader(
        _lines_below(file, header),
        delimiter=header.separator,
        quoting=csv.QUOTE_NONE if _quotes_are_text(file, header) else csv.QUOTE_MINIMAL,
        skipinitialspace=header.is_spaced,
        strict=True,
    )
    while True:
        place = f"line {header.line + reader.line_num + 1}"
        try:
            cells = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            raise ValueError(
                f"{place} cannot be read ({error}): a cell that begins with a quote must end with "
                "one, and the quotes within it must be doubled"
            ) from None
        stripped = _stripped(cells)
        if any(stripped[len(names) :]):
            raise ValueError(
                f"{place} has {len(cells)} cells, and the header has {len(names)}: put quotes "
                f"around a cell that contains {header.separator!r}"
            )
        if any(stripped) and stripped != header.cells:  # concatenated files repeat the header
            yield place, dict(zip(names, cells, strict=False))


def _quotes_are_text(file: TextFile, header: TableHeader) -> bool:
    """Whether a program has joined the cells with tabs, without a spreadsheet's quoting.

    Each line is then a whole row, and some cell has a quote where a spreadsheet writes none.
    """
    if header.separator != "\t" or len(header.cells) == 1:
        return False
    has_stray_quote = False
    for line in filter(str.strip, _lines_below(file, header)):
        cells = line.removesuffix("\n").split("\t")
        if len(cells) != len(header.cells):
            return False
        if any('"' in cell and not QUOTED_CELL.fullmatch(cell) for cell in cells):
            has_stray_quote = True
    return has_stray_quote


def _lines_below(file: TextFile, header: TableHeader) -> Iterator[str]:
    return islice(file.lines(), header.line, None)


def _stripped(cells: Sequence[str]) -> tuple[str, ...]:
    return tuple(cell.strip() for cell in cells)
