"""docs/code-tour.md shows the package as it is: its folders, and where each thing happens."""

import ast
import re
from configparser import ConfigParser
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "src" / "gradientmail"
PAGE = "".join(
    (ROOT / "docs" / name).read_text("utf-8")
    for name in ("how-it-works.md", "protocol.md", "code-tour.md")
)
STOPS = re.findall(r"`([\w.]+)`\s+in\s+`([\w/]+\.py)`", PAGE)
"""Every "`Class.method` in `module.py`" of the page."""


def defined_in(path: Path) -> set[str]:
    """The functions and classes of a module, methods as ``Class.method``."""
    kinds = (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
    found = set()
    for node in ast.parse(path.read_text("utf-8")).body:
        if isinstance(node, kinds):
            found.add(node.name)
            found |= {
                f"{node.name}.{member.name}" for member in node.body if isinstance(member, kinds)
            }
    return found


def test_the_code_that_the_tour_names_exists() -> None:
    assert len(STOPS) >= 5
    assert [stop for stop in STOPS if stop[0] not in defined_in(PACKAGE / stop[1])] == []


def test_the_picture_has_every_part_and_imports_point_down() -> None:
    tree = re.search(r"^src/gradientmail/\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    assert tree is not None
    shown = re.findall(r"^  (\w+)(?:/|\.py) ", tree[1], re.MULTILINE)
    contracts = ConfigParser()
    contracts.read(ROOT / ".importlinter", "utf-8")
    layers = contracts["importlinter:contract:layers"]["layers"].strip().splitlines()
    depths = {part: depth for depth, layer in enumerate(layers) for part in layer.split(" | ")}
    assert sorted(shown) == sorted(depths.keys() - {"__main__"})
    assert shown == sorted(shown, key=depths.get)
