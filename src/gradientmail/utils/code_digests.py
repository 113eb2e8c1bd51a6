"""Hashes what a Python source file does, alike on every version of Python."""

import ast
import hashlib
import warnings
from collections import deque
from pathlib import Path

DIGITS = 12
ENTRY_POINTS = ("Session", "GradientMailCallback")
OF_ONE_START = ("restart", "changes", "learner_id")
"""These arguments of the ``ENTRY_POINTS`` are no code, so a script can answer a refusal by them."""


def code_digest(path: Path) -> str:
    """Return a hash of the file's syntax tree, which has no comments, docstrings or formatting.

    Raises ``OSError``, ``SyntaxError`` or ``ValueError`` for a file that Python could not import.
    """
    with warnings.catch_warnings(action="ignore"):  # the import has shown them
        waiting = deque[ast.AST]([ast.parse(path.read_bytes())])
    digest = hashlib.sha256()
    while waiting:
        node = waiting.popleft()
        words = [type(node).__name__]
        for name, parts in _fields_of(node).items():
            waiting.extend(part for part in parts if isinstance(part, ast.AST))
            words += [name, *("_" if isinstance(part, ast.AST) else ascii(part) for part in parts)]
        digest.update(f"{' '.join(words)}\n".encode())
    return digest.hexdigest()[:DIGITS]


def _fields_of(node: ast.AST) -> dict[str, list[object]]:
    """Return the parts that count. Empty fields are left out, since new Pythons add some."""
    fields: dict[str, list[object]] = {}
    for name, value in ast.iter_fields(node):
        parts = value if isinstance(value, list) else [] if value is None else [value]
        if counting := [part for part in parts if _counts(part, node)]:
            fields[name] = counting
    return fields


def _counts(part: object, parent: ast.AST) -> bool:
    match part, parent:
        case ast.Expr(value=ast.Constant(value=str())), _:  # a docstring
            return False
        case ast.Constant(value=""), ast.JoinedStr():  # only some versions of Python have these
            return False
        case ast.keyword(arg=argument), ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)):
            return not (name in ENTRY_POINTS and argument in OF_ONE_START)
    return True
