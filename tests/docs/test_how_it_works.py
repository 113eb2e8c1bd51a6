"""docs/how-it-works.md shows the package as it is: its folders, and where each thing happens."""

import ast
import re
from pathlib import Path

from tests.test_layers import LAYERS, PACKAGE

PAGE = (Path(__file__).parents[2] / "docs" / "how-it-works.md").read_text("utf-8")
STOPS = re.findall(r"`([\w.]+)`\s+in\s+`([\w/]+\.py)`", PAGE)
"""Every "`Class.method` in `module.py`" of the page."""


def defined_in(path: Path) -> set[str]:
    """The functions and classes of a module, methods as ``Class.method``."""
    kinds = (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
    found = set()
    for node in ast.parse(path.read_text("utf-8")).body:
        if isinstance(node, kinds):
            found.add(node.name)
            found |= {f"{node.name}.{one.name}" for one in node.body if isinstance(one, kinds)}
    return found


def test_what_the_page_names_is_there() -> None:
    assert len(STOPS) >= 5
    assert [stop for stop in STOPS if stop[0] not in defined_in(PACKAGE / stop[1])] == []


def test_the_picture_has_every_part_and_imports_point_down() -> None:
    tree = re.search(r"^src/gradientmail/\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    assert tree is not None
    shown = re.findall(r"^  (\w+)(?:/|\.py) ", tree[1], re.MULTILINE)
    assert sorted(shown) == sorted(LAYERS.keys() - {"__init__", "__main__"})
    levels = [LAYERS[part] for part in shown]
    assert levels == sorted(levels, reverse=True)
