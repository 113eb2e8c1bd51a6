"""Converts one row of a fine-tuning file into a training example: plain text or a chat."""

import ast
import math
import re
from dataclasses import dataclass
from typing import Any

from gradientmail.training_files.columns import CHATS, Columns, Row
from gradientmail.training_files.json_files import DECODER, to_json

type Message = dict[str, Any]

ROLES = {
    **{role: role for role in ("system", "developer", "tool", "function", "ipython")},
    **dict.fromkeys(("user", "human"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "model"), "assistant"),
}
"""The role in a chat template, by the speaker's name in a file."""
MESSAGE_KEYS = (("role", "content"), ("role", "tool_calls"), ("from", "value"))
"""An object is a message if it has one of these pairs. One key alone may be part of an answer."""
LIST_OF_OBJECTS = re.compile(r"\s*\[\s*\{")
STRING_OR_GAP = re.compile(
    r"""
    (?P<string> '(?:[^'\\]|\\.)*+' | "(?:[^"\\]|\\.)*+" )
    | (?<=[}\d]) \s+ (?=[{\d-])
    """,
    re.VERBOSE,
)
"""Matches a quoted string, or else the gap that NumPy prints between two objects or numbers."""


class RowLeftOut(Exception):
    """A row has nothing to learn from. The message says why, and is the same for all such rows."""


@dataclass(frozen=True)
class TextExample:
    """An example without a chat template. The model learns to write the completion."""

    prompt: str
    completion: str


@dataclass(frozen=True)
class ChatExample:
    """An example for a chat template. A whole chat is a completion with an empty prompt."""

    prompt: list[Message]
    completion: list[Message]
    template_options: dict[str, Any]


def to_example(row: Row, columns: Columns, *, pairs_as_chats: bool) -> TextExample | ChatExample:
    """Make an example of a row. Raises ``RowLeftOut``, or ``ValueError`` if the row is broken.

    With ``pairs_as_chats``, a prompt and its answer become a user's and an assistant's message.
    """
    *prompt_cells, answer = (row.get(name) for name in columns.main)
    extras = {usual: row.get(name) for usual, name in columns.extras.items()}
    system = as_text(extras.get("system"))
    if _is_blank(answer) or (not prompt_cells and answer == []):
        raise RowLeftOut(f"nothing in {columns.main[-1]!r}")

    prompt: list[Message] = []
    if not prompt_cells:
        if columns.layout not in CHATS and not is_chat(answer):
            return TextExample("", as_text(answer))
        completion = _with_system(system, _messages(answer))
    elif pairs_as_chats or any(map(is_chat, [*prompt_cells, answer])):
        prompt = _with_system(system, _turns(prompt_cells, "user"))
        completion = _turns([answer], "assistant")
    else:
        # Without a template, an empty prompt is the usual way to train on a completion alone.
        return TextExample(_joined([system, *prompt_cells]), as_text(answer))

    if not any(map(_is_answer, completion)):
        raise RowLeftOut("no assistant message")
    if any(map(_is_empty_question, [*prompt, *completion])):
        raise RowLeftOut("an empty user message")
    return ChatExample(prompt, completion, _template_options(extras))


def as_text(cell: object) -> str:
    """A cell as the file has it. Lists and objects are written as JSON, and a null is empty."""
    if cell is None or (isinstance(cell, float) and math.isnan(cell)):  # NaN is pandas' null
        return ""
    if isinstance(cell, (bool, float, list, dict)):
        return to_json(cell)
    if isinstance(cell, bytes):
        return cell.decode()
    return str(cell)


def structured(cell: object) -> Any:
    """A cell's list or object; None if it is blank.

    A table holds it as JSON, as Python prints it (pandas), or as NumPy does (``datasets``).
    """
    if _is_blank(cell):
        return None
    if not isinstance(cell, str):
        return cell
    try:
        return DECODER.decode(cell)
    except ValueError as json_error:
        with_commas = STRING_OR_GAP.sub(lambda found: found["string"] or ", ", cell)
        try:
            return ast.literal_eval(with_commas.strip())
        except (SyntaxError, ValueError):
            raise ValueError(f"{cell!r:.60} is not JSON (within the cell: {json_error})") from None


def _is_blank(cell: object) -> bool:
    return not isinstance(cell, (list, dict)) and not as_text(cell).strip()


def _joined(cells: list[Any]) -> str:
    return "\n\n".join(as_text(cell) for cell in cells if not _is_blank(cell))


def is_chat(cell: object) -> bool:
    """Whether a cell holds a list of messages, or the text of one."""
    if isinstance(cell, str) and LIST_OF_OBJECTS.match(cell):
        # Not parsed here, so that a chat with broken JSON is refused, and not trained on as text.
        return _has_message_keys(re.findall(r"""["'](\w+)["']\s*:""", cell))
    if isinstance(cell, list) and cell and isinstance(cell[0], dict):
        return _has_message_keys(list(cell[0]))
    return False


def _has_message_keys(keys: list[str]) -> bool:
    return any(speaker in keys and content in keys for speaker, content in MESSAGE_KEYS)


def _is_answer(message: Message) -> bool:
    has_content = message["content"].strip() or message.get("tool_calls")
    return message["role"] == "assistant" and bool(has_content)


def _is_empty_question(message: Message) -> bool:
    return message["role"] == "user" and not message["content"].strip()


def _turns(cells: list[Any], role: str) -> list[Message]:
    """The messages of the cells that hold chats, then one of ``role`` with the other cells."""
    messages = [message for cell in cells if is_chat(cell) for message in _messages(cell)]
    text = _joined([cell for cell in cells if not is_chat(cell)])
    if text or not messages:
        messages.append({"role": role, "content": text})
    return messages


def _with_system(system: str, messages: list[Message]) -> list[Message]:
    if not system.strip() or any(message["role"] == "system" for message in messages):
        return messages
    return [{"role": "system", "content": system}, *messages]


def _messages(cell: object) -> list[Message]:
    match structured(cell):
        case list(turns):
            return [_message(structured(turn)) for turn in turns]
        case _:
            raise ValueError(f"{cell!r:.60} is not a list of messages")


def _message(turn: object) -> Message:
    if not isinstance(turn, dict) or not _has_message_keys(list(turn)):
        raise ValueError(f"{turn!r:.60} needs 'role' and 'content', or 'from' and 'value'")
    # Parquet gives each message the keys of all others, with nulls.
    message = {key: value for key, value in turn.items() if value is not None}
    speaker = message.get("role", message.get("from"))
    role = ROLES.get(as_text(speaker).strip().lower())
    if role is None:
        raise ValueError(
            f"the role {speaker!r:.60} is unknown: use system, user, assistant or tool"
        )
    content = message.get("content", message.get("value"))
    return message | {"role": role, "content": _content_as_text(content)}


def _content_as_text(content: Any) -> str:
    """OpenAI's format allows a list of parts, which many templates would print as a list."""
    match content:
        case [{"type": "text" | "image" | "image_url" | "input_audio"}, *_]:
            if any(part.get("type") != "text" for part in content):
                raise ValueError("a message has a part that is not text")
            return "".join(as_text(part.get("text")) for part in content)
        case _:
            return as_text(content)


def _template_options(extras: Row) -> dict[str, Any]:
    options = dict[str, Any](structured(extras.get("chat_template_kwargs")) or ())
    if tools := structured(extras.get("tools")):
        options["tools"] = [structured(tool) for tool in tools]
    return options
