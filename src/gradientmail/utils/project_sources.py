"""Finds the source files of the running script's own project, and hashes them."""

import hashlib
import sys
import sysconfig
import tokenize
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

ROOT_MARKERS = ("pyproject.toml", "setup.py", ".git")
_PACKAGE_FOLDERS = frozenset({"site-packages", "dist-packages"})


class Source(NamedTuple):
    """A source file of the script's project."""

    path: str
    """Relative to the project's folder."""
    digest: str
    """A hash of its code, without comments, blank lines and line endings."""


def project_sources() -> dict[str, Source]:
    """Return the project's modules that are imported by now, by name.

    The project is the closest folder around the script that has one of ``ROOT_MARKERS``, or else
    the script's folder. For a notebook or an installed command, that is the working folder.
    """
    files = {name: _file_of(module) for name, module in sys.modules.copy().items()}
    own = {name: Path(file) for name, file in files.items() if file and not _is_installed(file)}
    own.pop("__mp_main__", None)  # multiprocessing's second name for the script
    sources: dict[str, Source] = {}
    with suppress(OSError):  # the working folder may be gone
        start = own["__main__"].resolve().parent if "__main__" in own else Path.cwd()
        root = next(filter(_is_root, (start, *start.parents)), start)
        for name, file in sorted(own.items()):
            # A file may be elsewhere, deleted, or in the middle of an edit.
            with suppress(OSError, ValueError, SyntaxError, tokenize.TokenError):
                path = file.resolve()
                inside = path.relative_to(root)
                is_cache = any(part.startswith(".") for part in inside.parts)
                if name == "__main__" or not is_cache:
                    sources[name] = Source(str(inside), _digest(path, path.stat().st_mtime_ns))
    return sources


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


@cache
def _digest(path: Path, _modified_at: int) -> str:
    with tokenize.open(path) as file:
        tokens = list(tokenize.generate_tokens(file.readline))
    layout = {tokenize.NEWLINE: ";", tokenize.INDENT: "{", tokenize.DEDENT: "}"}
    code = [
        layout.get(token.type, token.string)
        for token in tokens
        if token.type not in (tokenize.COMMENT, tokenize.NL)
    ]
    return hashlib.sha256(" ".join(code).encode()).hexdigest()[:8]
