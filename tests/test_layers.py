"""Which other packages the source may use, and where. ``.importlinter`` has its own layers."""

import ast
import re
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[1] / "src" / "gradientmail"

DEPENDENCIES = {"lazy_loader", "ml_dtypes", "numpy", "zstandard"}
# Optional packages, and the only places that may name them.
THIRD_PARTY = {
    "torch": {"backend/torch/framework.py"},
    "jax": {"backend/jax.py"},
    "keras": {
        "backend/keras.py",
        "integrations/keras.py",
        "integrations/keras_data.py",
        "integrations/keras_files.py",
        "integrations/keras_job.py",
        "integrations/keras_epochs.py",
    },
    "mlx": {"backend/mlx.py"},
    "numba": {"arithmetic/numpy/compiler.py", "arithmetic/numpy/kernels.py"},
    "boto3": {"mailbox/s3/client.py"},
    "botocore": {"mailbox/s3/client.py"},
    "obstore": {"mailbox/cloud/bucket.py"},
}
# Folders that are imported on demand, and may name these packages anywhere.
FOLDERS = {
    "testing": {"hypothesis", "pytest"},
    "training_files": {"datasets", "pyarrow"},
    "integrations/launch": {"sitecustomize"},
    "integrations/mlx_lm.py": {"mlx", "mlx_lm"},
    "session/loop": {"torch"},
    "session/ranks": {"torch"},
    "integrations": {
        "accelerate",
        "huggingface_hub",
        "lightning",
        "peft",
        "pytorch_lightning",
        "safetensors",
        "tensorboard",
        "torch",
        "transformers",
        "wandb",
    },
}
VAGUE = {"manager", "handler", "helper", "helpers", "util", "utils"}

FILES = sorted(PACKAGE.rglob("*.py"))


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
    top, _, _ = name.partition(".")
    folders = [folder for folder in FOLDERS if path.is_relative_to(PACKAGE / folder)]
    if top == "gradientmail" or any(top in FOLDERS[folder] for folder in folders):
        return
    if top in THIRD_PARTY:
        if path.relative_to(PACKAGE).as_posix() not in THIRD_PARTY[top]:
            yield f"imports {top}, which only {', '.join(THIRD_PARTY[top])} may"
    elif top not in sys.stdlib_module_names | DEPENDENCIES:
        yield f"imports {top}, which is not a dependency"
    if name in ("os.environ", "os.environb", "os.getenv"):
        yield f"imports {name}: no module reads the environment"
    if path.is_relative_to(PACKAGE / "core/learner") and top in ("asyncio", "threading", "socket"):
        yield f"imports {top}: the training half does no I/O and knows no event loop"


def in_all_files(find: Callable[[Path], Iterable[object]]) -> list[str]:
    """What ``find`` yields for each file of the package, with the file's name."""
    return [f"{path.relative_to(PACKAGE)}: {found}" for path in FILES for found in find(path)]


def test_other_packages_are_imported_only_in_their_places() -> None:
    def faults(path: Path) -> Iterator[str]:
        for name in imported_names(nodes_of(path)):
            yield from faults_of_import(path, name)

    assert in_all_files(faults) == []


@pytest.mark.parametrize(
    ("here", "code", "fault"),
    [
        ("algorithm/merge.py", "def f():\n    import torch", "only backend/torch/framework.py"),
        ("backend/__init__.py", "import_module('torch')", "only backend/torch/framework.py"),
        ("run.py", "import requests", "not a dependency"),
        ("run.py", "from os import environ", "environment"),
        ("core/learner/learner.py", "import asyncio", "no event loop"),
    ],
)
def test_the_rules_find_what_they_forbid(here: str, code: str, fault: str) -> None:
    names = list(imported_names(ast.walk(ast.parse(code))))
    found = [f for name in names for f in faults_of_import(PACKAGE / here, name)]
    assert len(found) == 1
    assert fault in found[0]


def attributes(*names: str) -> Callable[[Path], list[str]]:
    """Finds the uses of attributes with these names."""
    return lambda path: [
        node.attr
        for node in nodes_of(path)
        if isinstance(node, ast.Attribute) and node.attr in names
    ]


def test_the_environment_is_read_only_for_credentials() -> None:
    """They come from there, since an argument would show in ``ps``. ``launch`` passes it on."""
    readers = in_all_files(attributes("environ", "environb", "getenv"))
    assert {reader for reader in readers if not reader.startswith("integrations/launch/")} == {
        "commands/base.py: environ",
        "session/slurm.py: environ",  # Slurm's ids, which name a node
        "mailbox/cloud/azure.py: environ",
        "mailbox/redacting.py: environ",
        "mailbox/s3/client.py: environ",
        "mailbox/s3/hugging_face.py: environ",  # the address of a stand-in
        "session/lateness.py: environ",  # the rank, before there is a process group
        "session/launch.py: environ",  # the variables of gradientmail run
        "utils/launch_folder.py: environ",
    }


def test_the_interpreter_is_left_alone() -> None:
    hooks = ("monitoring", "get_objects", "meta_path", "unraisablehook", "settrace")
    frames = ("_getframe", "_current_frames", "currentframe", "tb_frame", "f_locals")
    found = in_all_files(attributes(*hooks, *frames))
    found += in_all_files(lambda path: {"dis"}.intersection(imported_names(nodes_of(path))))
    allowed = (
        "testing/",
        "integrations/common/callers.py",
        "integrations/transformers/internals.py",
        "integrations/launch/startup/",
    )
    assert [use for use in found if not use.startswith(allowed)] == []


def test_names_say_what_a_thing_is() -> None:
    def vague(path: Path) -> list[str]:
        kinds = (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
        names = [path.stem] + [node.name for node in nodes_of(path) if isinstance(node, kinds)]
        return [x for x in names if VAGUE & {y.lower() for y in re.findall(r"[A-Z]?[a-z]+", x)}]

    assert in_all_files(vague) == []


def test_import_loads_no_framework() -> None:
    code = (
        "import sys, gradientmail as gm\n"
        "import gradientmail.commands\n"
        "gm.MemoryMailbox(), gm.DiLoCo(100, 8), gm.Session\n"
        "print(*sorted({name.partition('.')[0] for name in sys.modules}))"
    )
    shown = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    loaded = set(shown.stdout.split())
    assert "gradientmail" in loaded
    assert loaded & {"torch", "mlx", "boto3", "botocore", "obstore", "urllib3"} == set()
    assert loaded & {"numpy", "ml_dtypes", "zstandard"} == set()


def loaded_by(code: str) -> set[str]:
    """The modules of the package that a new interpreter has loaded after ``code``."""
    code = f"import sys, gradientmail as gm\n{code}\nprint(*sys.modules)"
    shown = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    return {name for name in shown.stdout.split() if name.startswith("gradientmail.")}


def test_import_loads_no_module_of_the_package() -> None:
    assert loaded_by("") == set()


def test_a_session_in_a_folder_loads_no_other_store(tmp_path) -> None:
    model = "{'w': __import__('numpy').ones(3, 'float32')}"
    loaded = loaded_by(f"gm.Session({model}, {str(tmp_path)!r}).close()")
    assert "gradientmail.mailbox.filesystem" in loaded
    assert [
        name for name in loaded if re.search(r"\.(s3|cloud|ssh|torch|integrations)", name)
    ] == []


def test_subpackages_are_attributes_of_the_package() -> None:
    assert "gradientmail.backend.numpy" in loaded_by("gm.backend.NumpyBackend, gm.events.Closed")


def test_every_name_of_a_stub_can_be_imported_without_a_framework() -> None:
    stubs = [path.relative_to(PACKAGE.parent).parent.parts for path in PACKAGE.rglob("*.pyi")]
    code = "sys.modules.update(torch=None, boto3=None, obstore=None, datasets=None)\n"
    code += "\n".join(f"from {'.'.join(parts)} import *" for parts in stubs)
    assert "gradientmail.mailbox.s3.store" in loaded_by(code)


def messages(path: Path) -> list[str]:
    """The string constants of a file, except for its docstrings."""
    nodes = nodes_of(path)
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    return [str(x.value) for x in nodes if isinstance(x, ast.Constant) and x not in docstrings]


def test_errors_and_log_lines_are_ascii():
    """A log file in a Latin-1 locale would lose the whole line. Commands replace such signs."""
    found = in_all_files(
        lambda path: [x for x in messages(path) if any(c > "~" and c.isprintable() for c in x)]
    )
    assert [x for x in found if not x.startswith(("commands/", "testing/", "verification/"))] == []


def test_no_message_advises_installing_this_package_by_name():
    """In a package index, the name may belong to another project."""
    by_name = re.compile(r"(?i)(install|uv add)( +-\S+)* +['\"`]?gradientmail|gradientmail\[")
    assert in_all_files(lambda path: filter(by_name.search, messages(path))) == []


def test_no_object_of_a_session_or_its_loop_assigns_the_fields_of_another():
    session = PACKAGE / "session"
    paths = [*session.glob("loop/*.py"), session / "session.py", session / "lifecycle.py"]
    paths.append(session.parent / "integrations/common/planned_session.py")
    assigned = {
        ast.unparse(node)
        for path in paths
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and ast.unparse(node.value) != "self"
    }
    assert assigned == {"scheduler.last_epoch", "scheduler.cooldown_counter"}
