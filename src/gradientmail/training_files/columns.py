"""Chooses the columns of a fine-tuning file that hold the text, the chat, or prompt and answer."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

type Row = dict[str, Any]
type Rows = Iterator[tuple[str, Row]]
"""Rows, each after its place in the file, such as ``line 7``."""

TOKENS = ("input_ids",)
CHATS = (("messages",), ("conversations",))
PROMPT_AND_COMPLETION = ("prompt", "completion")
KNOWN_LAYOUTS = (
    TOKENS,
    *CHATS,
    PROMPT_AND_COMPLETION,
    ("text",),
    ("instruction", "input", "output"),
    ("instruction", "output"),
    ("prompt", "response"),
    ("instruction", "context", "response"),
)
"""The columns that need no naming. The first layout that a file has is taken."""
CHAT_EXTRAS = ("system", "tools", "chat_template_kwargs")
TOKEN_MASKS = ("completion_mask", "assistant_masks")


@dataclass(frozen=True)
class Columns:
    """The chosen columns of a file, spelled as the file spells them."""

    main: tuple[str, ...]
    """One column of texts or chats, or those of the prompt and then that of the answer."""
    extras: dict[str, str]
    """The optional columns that the file has, by their usual names."""
    layout: tuple[str, ...] | None
    """The member of ``KNOWN_LAYOUTS``, or None if the user has named the columns."""


def find_layout(names: Sequence[str], wanted: Sequence[str]) -> tuple[str, ...]:
    """The ``wanted`` columns, or without any a known layout. Empty if ``names`` lacks them."""
    for layout in [tuple(wanted)] if wanted else KNOWN_LAYOUTS:
        if all(_spellings(column, names) for column in layout):
            return layout
    return ()


def choose_columns(names: Sequence[str], wanted: Sequence[str]) -> Columns:
    """Choose among a file's columns. Raises ``ValueError`` if none fit, or if two have one name."""
    layout = find_layout(names, wanted)
    if not layout:
        raise ValueError(f"it has the columns {list(names)!r:.500}: choose some with --columns")
    main = tuple(_only_spelling(column, names) for column in layout)
    others = [name for name in names if name not in main]
    optional = ("labels", *TOKEN_MASKS) if layout == TOKENS else CHAT_EXTRAS
    extras = {name: _only_spelling(name, others) for name in optional if _spellings(name, others)}
    if wanted:
        extras.pop("system", None)  # the user has said what a prompt consists of
    return Columns(main, extras, layout=None if wanted else layout)


def _spellings(column: str, names: Sequence[str]) -> list[str]:
    exact = [name for name in names if name == column]
    return exact or [name for name in names if name.strip().casefold() == column.casefold()]


def _only_spelling(column: str, names: Sequence[str]) -> str:
    spellings = _spellings(column, names)
    if len(spellings) > 1:
        raise ValueError(f"its header has {len(spellings)} columns {column!r}: rename all but one")
    return spellings[0]
