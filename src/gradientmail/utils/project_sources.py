"""Finds the source files of the running script's own project, and hashes them."""

import os
import subprocess
import sys
import sysconfig
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from importlib.util import cache_from_source
from pathlib import Path
from typing import NamedTuple

from gradientmail import _IMPORTED_AT
from gradientmail.utils.cells import is_in_cell
from gradientmail.utils.code_digests import code_digest

ROOT_MARKERS = ("pyproject.toml", "setup.py", ".git")
_PACKAGE_FOLDERS = frozenset({"site-packages", "dist-packages"})

_hashed: dict[Path, tuple[float, str]] = {}
"""For each file, when the version that was last hashed had been written, and its hash."""


class Source(NamedTuple):
    """A source file of the script's project."""

    file: Path
    name: str
    """Its path in the project's folder."""
    digest: str
    """The hash of the code that was imported; empty if the file has been overwritten since."""


def project_sources() -> dict[str, Source]:
    """Return the project's modules that are imported by now, by name, unless git ignores them.

    The project is the closest folder around the script that has one of ``ROOT_MARKERS``, or else
    the script's folder. For a notebook or an installed command, that is the working folder.
    """
    files = {name: _file_of(module) for name, module in sys.modules.copy().items()}
    own = {name: Path(file) for name, file in files.items() if file and not _is_installed(file)}
    own.pop("__mp_main__", None)  # multiprocessing's second name for the script
    sources: dict[str, Source] = {}
    with suppress(OSError):  # the working folder may be gone
        own = {name: file.resolve() for name, file in sorted(own.items())}
        start = own["__main__"].parent if "__main__" in own else Path.cwd()
        root = next(filter(_is_root, (start, *start.parents)), start)
        inside = {
            name: file.relative_to(root) for name, file in own.items() if root in file.parents
        }
        ignored = _ignored_by_git(root, inside.values())
        if inside.get("__main__") in ignored:  # then git says nothing about this project
            ignored.clear()
        for name, path in inside.items():
            is_generated = path in ignored or any(part.startswith(".") for part in path.parts)
            with suppress(OSError, ValueError, SyntaxError):  # it may be deleted
                if name == "__main__" or not is_generated:
                    sources[name] = Source(own[name], str(path), _imported_digest(own[name]))
    return sources


def _ignored_by_git(root: Path, paths: Iterable[Path]) -> set[Path]:
    """Return none outside a repository, or if git is not installed."""
    command = ["git", "-C", str(root), "check-ignore", "--stdin", "-z"]
    with suppress(OSError):
        if listed := b"\0".join(map(os.fsencode, paths)):
            git = subprocess.run(command, input=listed, capture_output=True, check=False)  # noqa: S603
            return {Path(os.fsdecode(path)) for path in git.stdout.split(b"\0")}
    return set()


def _imported_digest(file: Path) -> str:
    status = file.stat()
    written_at = min(status.st_mtime, status.st_ctime)  # a copy may bring another clock's time
    hashed_at, digest = _hashed.get(file, (0.0, ""))
    may_be_reloaded = bool(digest) and is_in_cell()  # a notebook can do that without compiling
    if written_at != hashed_at and (may_be_reloaded or not _may_be_overwritten(file, written_at)):
        digest = code_digest(file)
        _hashed[file] = written_at, digest
    return digest


def _may_be_overwritten(file: Path, written_at: float) -> bool:
    """Whether the file was written while the script ran, and no import has compiled it since."""
    with suppress(OSError):
        if Path(cache_from_source(str(file))).stat().st_mtime >= written_at:
            return False
    return _IMPORTED_AT < written_at <= time.time()


def is_from_library(definition: object) -> bool:
    """Whether an installed package defines a class or function, and not the script's project."""
    file = _file_of(sys.modules.get(getattr(definition, "__module__", "")))
    return bool(file) and _is_installed(file)


def _file_of(module: object) -> str:
    with suppress(AttributeError):  # the usual lookup would make a lazy module import itself
        file = object.__getattribute__(module, "__dict__").get("__file__")
        return file if isinstance(file, str) and file.endswith(".py") else ""
    return ""


@cache
def _is_installed(file: str) -> bool:
    if any(folder in file for folder in _PACKAGE_FOLDERS):
        return True
    return any(map(Path(file).is_relative_to, _installed_folders()))


@cache
def _installed_folders() -> tuple[str | Path, ...]:
    """Return the standard library, the folder of commands, and this package, wherever that is."""
    return sysconfig.get_path("stdlib"), sysconfig.get_path("scripts"), Path(__file__).parents[1]


def _is_root(folder: Path) -> bool:
    return any((folder / marker).exists() for marker in ROOT_MARKERS)
