"""The cut of the code, checked: who may import what, how large things are, what they are called."""

import ast
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[1] / "src" / "gradientmail"

# Imports point to a smaller number; folders of one number never import each other.
LAYERS = {
    "clock": -1,
    **dict.fromkeys(("errors", "schema", "runtime"), 0),
    "events": 1,
    **dict.fromkeys(("mailbox", "backend", "health"), 2),
    **dict.fromkeys(("exchange", "algorithm"), 3),
    "run": 4,
    **dict.fromkeys(("handoff", "watching", "memory"), 5),
    "context": 6,
    **dict.fromkeys(("training", "closing"), 7),
    "node": 8,
    "arguments": 9,
    **dict.fromkeys(("ranks", "host"), 10),
    **dict.fromkeys(("session", "alignment", "patterns", "verification"), 11),
    **dict.fromkeys(("testing", "__init__"), 12),
    **dict.fromkeys(("commands", "integrations"), 13),
    "__main__": 14,
}
# Beyond the numbers: tensors and stores never meet, and the training thread knows no store.
APART = {("exchange", "backend"), ("algorithm", "mailbox"), ("training", "mailbox")}
BACKEND_CONTRACT = {
    f"testing/backend_{part}.py"
    for part in ("arithmetic", "formats", "parameters", "range", "sums", "values")
}
# Packages from outside the standard library, and the only places that may name them.
THIRD_PARTY = {
    "torch": {"backend/torch/chunks.py"},
    "mlx": {"backend/mlx.py"},
    # The contract of backends is written in numpy; compression uses it only if it is installed.
    "numpy": {"backend/numpy/chunks.py", "exchange/compression.py", *BACKEND_CONTRACT},
    "ml_dtypes": {"backend/numpy/chunks.py"},
    "boto3": {"mailbox/s3/client.py"},
    "botocore": {"mailbox/s3/client.py"},
    "zstandard": {"exchange/compression.py"},
}
# Folders that are imported on demand, and may name these packages anywhere.
FOLDERS = {
    "testing": {"hypothesis", "pytest"},
    "commands": {"rich"},
    "ranks": {"torch"},
    "integrations": {
        "accelerate",
        "lightning",
        "peft",
        "pytorch_lightning",
        "tensorboard",
        "torch",
        "transformers",
        "wandb",
    },
}
VAGUE = {"manager", "handler", "helper", "helpers", "util", "utils"}
MAX_FILE_LINES = 600
MAX_FUNCTION_LINES = 50

FILES = sorted(PACKAGE.rglob("*.py"))
every_file = pytest.mark.parametrize("path", FILES, ids=lambda p: p.relative_to(PACKAGE).as_posix())


def part_of(path: Path) -> str:
    """The first name below the package: ``mailbox`` for ``mailbox/s3.py``."""
    return path.relative_to(PACKAGE).parts[0].removesuffix(".py")


@cache
def nodes_of(path: Path) -> list[ast.AST]:
    """All nodes of a file's syntax tree."""
    return list(ast.walk(ast.parse(path.read_text("utf-8"))))


def imported_names(nodes: Iterable[ast.AST]) -> Iterator[str]:
    """Every module, or name in a module, that the code imports; also by ``import_module``."""
    for node in nodes:
        match node:
            case ast.Import(names=names):
                yield from (alias.name for alias in names)
            case ast.ImportFrom(module=module, names=names, level=level):
                assert level == 0, f"line {node.lineno}: relative import"
                yield from (f"{module}.{alias.name}" for alias in names)
            case ast.Call(
                func=ast.Attribute(attr="import_module")
                | ast.Name(id="import_module" | "__import__"),
                args=[ast.Constant(value=str(name)), *_],
            ):
                yield name


def faults_of_import(path: Path, name: str) -> Iterator[str]:
    """What is wrong with the file at ``path`` importing ``name``."""
    here, (top, *rest) = part_of(path), name.split(".")
    if top == "gradientmail":
        # `from gradientmail import errors` names a part, `… import Session` the root.
        there = rest[0] if rest and rest[0] in LAYERS else "__init__"
        if there != here and LAYERS[there] >= LAYERS[here]:
            yield f"{here} imports {there}, which is not below it"
        if (here, there) in APART:
            yield f"{here} imports {there}: they are to know nothing of each other"
    elif top in FOLDERS.get(here, ()):
        return
    elif top in THIRD_PARTY:
        if path.relative_to(PACKAGE).as_posix() not in THIRD_PARTY[top]:
            yield f"imports {top}, which only {', '.join(THIRD_PARTY[top])} may"
    elif top not in sys.stdlib_module_names:
        yield f"imports {top}, which is not a dependency"
    if name in ("os.environ", "os.environb", "os.getenv"):
        yield f"imports {name}: no module reads the environment"
    if here == "training" and top in ("asyncio", "threading", "socket"):
        yield f"imports {top}: the training half does no I/O and knows no event loop"


@every_file
def test_imports_point_down(path: Path) -> None:
    assert part_of(path) in LAYERS, f"give {part_of(path)} its place in LAYERS"
    assert [
        f for name in imported_names(nodes_of(path)) for f in faults_of_import(path, name)
    ] == []


@pytest.mark.parametrize(
    ("here", "code", "fault"),
    [
        ("exchange/records.py", "from gradientmail.algorithm import merge", "not below it"),
        ("exchange/records.py", "from gradientmail import algorithm", "not below it"),
        ("exchange/records.py", "import gradientmail.backend.base", "nothing of each other"),
        ("training/learner.py", "from gradientmail.closing.syncer import Syncer", "not below it"),
        ("closing/syncer.py", "from gradientmail.training import learner", "not below it"),
        ("mailbox/memory.py", "import gradientmail", "not below it"),
        ("algorithm/merge.py", "def f():\n    import torch", "only backend/torch/chunks.py"),
        ("backend/__init__.py", "import_module('torch')", "only backend/torch/chunks.py"),
        ("session.py", "import requests", "not a dependency"),
        ("session.py", "from os import environ", "environment"),
        ("training/learner.py", "import asyncio", "no event loop"),
    ],
)
def test_the_rules_find_what_they_forbid(here: str, code: str, fault: str) -> None:
    names = list(imported_names(ast.walk(ast.parse(code))))
    found = [f for name in names for f in faults_of_import(PACKAGE / here, name)]
    assert len(found) == 1
    assert fault in found[0]


@every_file
def test_no_module_reads_the_environment(path: Path) -> None:
    reads = [
        node.lineno
        for node in nodes_of(path)
        if isinstance(node, ast.Attribute) and node.attr in ("environ", "environb", "getenv")
    ]
    # The commands take a secret from there, since an argument would show in ``ps``.
    assert len(reads) == (path.parts[-2:] == ("commands", "base.py")), f"lines {reads}"


@every_file
def test_names_say_what_a_thing_is(path: Path) -> None:
    kinds = (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
    names = [path.stem] + [node.name for node in nodes_of(path) if isinstance(node, kinds)]
    pieces = {name: set(re.findall(r"[A-Z]?[a-z]+", name)) for name in names}
    assert [name for name in names if VAGUE & {piece.lower() for piece in pieces[name]}] == []


@every_file
def test_files_and_functions_are_small(path: Path) -> None:
    source = path.read_text("utf-8")
    assert len(source.splitlines()) <= MAX_FILE_LINES
    long = [
        f"{node.name}: {node.end_lineno - node.lineno + 1} lines"
        for node in nodes_of(path)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and node.end_lineno is not None
        and node.end_lineno - node.lineno >= MAX_FUNCTION_LINES
    ]
    assert long == []


def test_import_loads_no_framework() -> None:
    code = (
        "import sys, gradientmail as gm\n"
        "gm.MemoryMailbox(), gm.DiLoCo(100, 8)\n"
        "print(*sorted({name.partition('.')[0] for name in sys.modules}))"
    )
    shown = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    loaded = set(shown.stdout.split())
    assert "gradientmail" in loaded
    assert loaded & {"torch", "numpy", "mlx", "boto3", "botocore", "zstandard"} == set()


def test_errors_and_log_lines_are_ascii():
    """A log file in a Latin-1 locale would lose the whole line. Commands replace such signs."""
    root, found = Path(__file__).parents[1] / "src/gradientmail", []
    for path in root.rglob("*.py"):
        if path.relative_to(root).parts[0] not in ("commands", "testing", "verification"):
            nodes = list(ast.walk(ast.parse(path.read_text("utf-8"))))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            texts = (x.value for x in nodes if isinstance(x, ast.Constant) and x not in docstrings)
            found += [x for x in map(str, texts) if any(c > "~" and c.isprintable() for c in x)]
    assert found == []
