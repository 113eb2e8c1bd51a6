"""Reads rows from a JSON file that is one object of columns, as pandas' ``to_json`` writes it."""

from itertools import islice
from typing import Any, cast

from gradientmail.training_files.columns import CHATS, TOKENS, Rows
from gradientmail.training_files.examples import is_chat
from gradientmail.training_files.json_files import json_values
from gradientmail.training_files.text import TextFile


def holds_columns(file: TextFile) -> bool:
    """Whether a file is one object of columns, and not of the cells of a single row.

    The columns are all lists, or all objects whose keys label the rows. Objects without a key in
    common are cells.
    """
    match list(islice(json_values(file), 2)):
        case [(_, dict(members))] if members:
            columns = list(members.values())
        case _:
            return False
    if all(isinstance(column, dict) for column in columns):
        return bool(set(columns[0]).intersection(*columns))
    return all(_is_column(name, member) for name, member in members.items())


def column_rows(file: TextFile) -> Rows:
    """Yield the rows of a file that ``holds_columns``. Unequal lists are a ``ValueError``."""
    table = cast("dict[str, Any]", next(value for _, value in json_values(file)))
    lengths = {name: len(column) for name, column in table.items() if isinstance(column, list)}
    if len(set(lengths.values())) > 1:
        raise ValueError(
            f"it is an object of columns, but their lengths differ: {lengths!r:.200}. Give each "
            "column a cell for every row, or save a list of rows"
        )
    if lengths:
        table = {name: dict(enumerate(column)) for name, column in table.items()}
    labels = dict.fromkeys(label for column in table.values() for label in column)
    for number, label in enumerate(labels, 1):
        yield f"row {number}", {name: column.get(label) for name, column in table.items()}


def _is_column(name: str, member: object) -> bool:
    """Whether a member is a list of cells. A list of messages or of tokens is one cell."""
    if not isinstance(member, list) or is_chat(member):
        return False
    if (name.casefold(),) in (TOKENS, *CHATS):
        return not any(isinstance(element, (int, dict)) for element in member)
    return True
