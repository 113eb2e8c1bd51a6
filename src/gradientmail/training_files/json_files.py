"""Reads the rows of JSON and JSONL files, and writes JSON values back as the file spells them."""

import json
import re
from collections.abc import Iterator

from gradientmail.training_files.columns import Rows
from gradientmail.training_files.text import TextFile, format_of


class SpelledFloat(float):
    """A number that remembers how the file spells it, so that 19.90 does not become 19.9."""

    def __init__(self, spelling: str) -> None:
        self.spelling = spelling


DECODER = json.JSONDecoder(parse_float=SpelledFloat, strict=False)
NOT_SPACE = re.compile(r"\S")


def to_json(value: object) -> str:
    """Write a value as ``json.dumps`` does, but with the file's numbers and without escapes."""
    if isinstance(value, SpelledFloat):
        return value.spelling
    if isinstance(value, list):
        return "[" + ", ".join(map(to_json, value)) + "]"
    if isinstance(value, dict):
        members = (f"{to_json(key)}: {to_json(member)}" for key, member in value.items())
        return "{" + ", ".join(members) + "}"
    return json.dumps(value, ensure_ascii=False, default=str)


def json_rows(file: TextFile) -> Rows:
    """Yield the objects of a file. Anything else in it is a ``ValueError``."""
    for place, value in json_values(file):
        if isinstance(value, list):
            members = [(f"row {number}", row) for number, row in enumerate(value, 1)]
        else:
            members = [(place, value)]
        for member_place, row in members:
            if not isinstance(row, dict):
                raise ValueError(f"{member_place} is {row!r:.60}, and not an object")  # noqa: TRY004
            yield member_place, row


def json_values(file: TextFile) -> Iterator[tuple[str, object]]:
    """Yield the outermost values of a file, each after the line where it begins."""
    if _is_line_by_line(file):
        for number, line in enumerate(file.lines(), 1):
            yield from _decode(line.rstrip(), number)
    else:
        yield from _decode("".join(file.lines()), 1)


def _is_line_by_line(file: TextFile) -> bool:
    """People give either suffix to either format, so the first line counts too."""
    first_line = next(filter(str.strip, file.lines()), "").strip()
    if first_line == "{" or first_line.startswith("["):
        return False
    return first_line.endswith("}") or format_of(file.path) != ".json"


def _decode(text: str, first_line: int) -> Iterator[tuple[str, object]]:
    """Yield the values that follow each other in ``text``, each after the line where it begins."""
    line = first_line
    start = 0
    end = 0
    while found := NOT_SPACE.search(text, end):
        line += text.count("\n", start, found.start())
        start = found.start()
        try:
            value, end = DECODER.raw_decode(text, start)
        except json.JSONDecodeError as error:
            place = f"line {first_line + error.lineno - 1}"
            raise ValueError(f"{place} is not JSON ({error.msg}: column {error.colno})") from None
        yield f"line {line}", value
