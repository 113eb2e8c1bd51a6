"""Hashes what a Python source file does, alike on every version of Python."""

import ast
import hashlib
from pathlib import Path

DIGITS = 12
ENTRY_POINTS = ("Session", "GradientMailCallback")
OF_ONE_START = ("restart", "changes", "learner_id")
"""These arguments of the ``ENTRY_POINTS`` are no code, so a script can answer a refusal by them."""


def code_digest(path: Path) -> str:
    """Return a hash of the file's syntax tree, which has no comments, docstrings or formatting.

    Raises ``OSError``, ``SyntaxError`` or ``ValueError`` for a file that Python could not import.
    """
    nodes: list[ast.AST] = [ast.parse(path.read_bytes(), path)]
    words: list[str] = []
    for node in nodes:  # the list grows
        words.append(type(node).__name__)
        for name in node._fields:
            value = getattr(node, name, None)
            if type(value) is list:
                value = [part for part in value if _counts(part, node)] or None
            if value is None:  # empty fields are left out, since new Pythons add some
                continue
            words.append(name)
            for part in value if type(value) is list else (value,):
                if isinstance(part, ast.AST):
                    nodes.append(part)
                    words.append("_")
                else:
                    words.append(ascii(part))
    return hashlib.sha256(" ".join(words).encode()).hexdigest()[:DIGITS]


def _counts(part: object, parent: ast.AST) -> bool:
    """Whether an item of one of the parent's lists is code."""
    if type(part) is ast.Expr:  # a docstring is not
        return not (type(part.value) is ast.Constant and type(part.value.value) is str)
    if type(parent) is ast.JoinedStr:  # only some versions of Python have empty parts
        return getattr(part, "value", None) != ""
    if type(part) is ast.keyword and part.arg in OF_ONE_START and type(parent) is ast.Call:
        return ast.unparse(parent.func).rpartition(".")[2] not in ENTRY_POINTS
    return True
