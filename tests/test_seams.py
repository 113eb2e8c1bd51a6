"""The rest of the package uses only the core's public parts, and extends only the listed classes.

The tests read the source, so they need no framework. They find a base class by its name.
"""

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[1]
PACKAGE = ROOT / "src" / "gradientmail"

ONE_FOR_EACH_TRAINER = {"GradientMailCallback"}
"""The manual gives these names to several classes, of which a program imports one."""

type Sources = dict[str, ast.Module]
"""Syntax trees, by the file's path in the package."""


class Definition(NamedTuple):
    path: str
    node: ast.ClassDef
    bases: list[str]


@cache
def package() -> Sources:
    return {
        path.relative_to(PACKAGE).as_posix(): ast.parse(path.read_text("utf-8"))
        for path in sorted(PACKAGE.rglob("*.py"))
    }


def is_core(path: str) -> bool:
    return path.startswith("core/")


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__")


def definitions(sources: Sources) -> Iterator[Definition]:
    for path, tree in sources.items():
        nodes = list(ast.walk(tree))
        imported = {node.asname: node.name for node in nodes if isinstance(node, ast.alias)}
        for node in nodes:
            if isinstance(node, ast.ClassDef):
                names = [ast.unparse(base).split("[")[0].split(".")[-1] for base in node.bases]
                yield Definition(path, node, [imported.get(name, name) for name in names])


def is_on_self(node: ast.Attribute) -> bool:
    return ast.unparse(node.value) in ("self", "cls", "super()")


def private_members(node: ast.AST) -> set[str]:
    """The private names that a class or module defines, or uses on ``self``."""
    names = set()
    for statement in node.body:
        match statement:
            case (
                ast.FunctionDef(name=name)
                | ast.AsyncFunctionDef(name=name)
                | ast.ClassDef(name=name)
                | ast.AnnAssign(target=ast.Name(id=name))
                | ast.Assign(targets=[ast.Name(id=name)])
            ):
                names.add(name)
    for part in ast.walk(node):
        if isinstance(part, ast.Attribute) and is_private(part.attr) and is_on_self(part):
            names.add(part.attr)
    return set(filter(is_private, names))


def private_uses(sources: Sources) -> list[str]:
    """Where other code overrides, calls, reads, sets or imports what is private in the core."""
    classes = list(definitions(sources))
    core = {found.node.name: found for found in classes if is_core(found.path)}
    by_name = {found.node.name: found for found in classes} | core

    def inherited(definition: Definition) -> set[str]:
        names = set()
        for base in filter(None, map(by_name.get, definition.bases)):
            if base is not definition:
                names |= inherited(base)
            if is_core(base.path):
                names |= private_members(base.node)
        return names

    uses = {
        f"{found.path}: {found.node.name}.{name}"
        for found in classes
        if not is_core(found.path)
        for name in private_members(found.node) & inherited(found)
    }
    private = set().union(*(private_in_file(sources[path]) for path in filter(is_core, sources)))
    for path, tree in sources.items():
        if not is_core(path):
            uses |= {f"{path}: {use}" for use in uses_without_inheritance(tree, private)}
    return sorted(uses)


def private_in_file(tree: ast.Module) -> set[str]:
    classes = (node for node in tree.body if isinstance(node, ast.ClassDef))
    return private_members(tree).union(*map(private_members, classes))


def uses_without_inheritance(tree: ast.Module, private: set[str]) -> Iterator[str]:
    """Imports of the core's ``private`` names, and attributes with those names.

    An attribute's owner is unknown, so this skips files that have a member of the same name, or may
    mean PyTorch's. There, ruff's rule SLF001 remains.
    """
    nodes = list(ast.walk(tree))
    imports = [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]
    text = "\n".join(map(ast.unparse, imports))
    if "torch" in text or not re.search(r"gradientmail\.(core|algorithm|features|node)", text):
        return
    foreign = private - private_in_file(tree)
    for node in nodes:
        if isinstance(node, ast.alias) and node.name in foreign:
            yield node.name
        elif isinstance(node, ast.Attribute) and node.attr in foreign:
            yield ast.unparse(node)


def test_nothing_outside_the_core_uses_its_private_members():
    assert private_uses(package()) == []


CORE = """
class Base:
    def __init__(self): self._context = None
    def _step(self): ...
def _shared(): ...
"""


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("class A(Base):\n def _step(self): ...", ["A._step"]),
        ("class A(core.Base):\n def run(self): super()._step()", ["A._step"]),
        ("class A(Base[T]): ...\nclass B(A):\n def run(self): self._context", ["B._context"]),
        ("from core import Base as Old\nclass A(Old):\n _context = 1", ["A._context"]),
        ("node._context", ["node._context"]),
        ("base._shared()", ["base._shared"]),
        ("from gradientmail.core.base import _shared", ["_shared"]),
        ("class A:\n def _step(self): self._context", []),
        ("class A(Base):\n def _own(self): self._own()", []),
    ],
)
def test_each_kind_of_use_is_found(code, expected):
    sources = {
        "core/base.py": ast.parse(CORE),
        "feature.py": ast.parse(f"import gradientmail.core\n{code}"),
    }
    assert private_uses(sources) == [f"feature.py: {use}" for use in expected]


def test_the_tour_lists_exactly_the_classes_of_the_core_that_are_subclassed_outside():
    classes = list(definitions(package()))
    core = {found.node.name for found in classes if is_core(found.path)}
    bases = {base for found in classes if not is_core(found.path) for base in found.bases}
    page = (ROOT / "docs" / "code-tour.md").read_text("utf-8")
    section = page.split("## How a feature plugs in")[1]
    table = re.search(r"(^\|.*\n)+", section, re.MULTILINE)[0]
    first_column = " ".join(row.split("|")[1] for row in table.splitlines())
    assert set(re.findall(r"`([A-Z]\w+)`", first_column)) == bases & core


def test_no_class_name_exists_twice():
    paths = defaultdict(list)
    for found in definitions(package()):
        paths[found.node.name].append(found.path)
    doubled = {name: places for name, places in paths.items() if len(places) > 1}
    assert doubled.keys() == ONE_FOR_EACH_TRAINER, doubled
