"""Moves an export into a folder that may already hold another model, or a user's files.

Only the weights of an earlier export are deleted. Any other file in the way gets a numbered name.
"""

import errno
import filecmp
import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from gradientmail.commands.models.contents import Contents
from gradientmail.commands.models.like import WEIGHTS, Like
from gradientmail.commands.models.parts import ADAPTER_CONFIG, DIFFUSERS, MODULE_LISTS
from gradientmail.commands.models.tensor_match import match, untrained_of
from gradientmail.errors import ProtocolError
from gradientmail.events.advice import option
from gradientmail.events.base import shown_names
from gradientmail.utils.safetensors_file import (
    SavedTensor,
    index_of,
    shards_in,
    tensors_in,
)

ROUND_KEY = "gradientmail.round"
"""An export notes its round under this key of a file's metadata. No other writer does."""
OWN = re.compile(r"(?i)(readme|licen[cs]e|notice|requirements)\b.*|.*\.(md|sh|ipynb|toml|log)")
"""Matches files that no loader reads. If the folder has its own, it keeps them."""
TOKENIZER = re.compile(
    r"(additional_)?chat_template.*[^~]|(tokenizer|vocab|merges|tekken|.*_tokens).*\.(json|txt)"
    r"|.*\.(model(\.v\d+)?|spm|tiktoken)"
)
"""Matches the files of tokenizers. A loader mixes all that it finds."""
NAMES_CODE = re.compile(rb'"auto_map"|"custom_pipe')
"""Matches a configuration that makes the loader import the folder's Python files."""


@dataclass(frozen=True, slots=True)
class Changes:
    """Which files of ``--like`` an export copies, and which it does not, by relative path."""

    copied: Mapping[Path, Path]
    """The source of each file that the target lacks, or has with other contents."""
    kept: tuple[Path, ...]
    """The files of which the target keeps its own."""


def check_target(out: Path, folder: Path, like: Path | None) -> None:
    """Raise unless a model can be written to ``out``, which is ``folder`` or a file in it."""
    if folder.exists() and not folder.is_dir():
        raise NotADirectoryError(
            errno.ENOTDIR, "neither a folder nor a .safetensors file", str(folder)
        )
    if out != folder and out.is_dir():
        raise ValueError(f"{out} is a folder with the name of a file: choose another name")
    if out == folder and out.suffix in WEIGHTS:
        raise ValueError(f"export writes safetensors: name the file {out.stem}.safetensors")
    if like is not None and like.resolve() == folder.resolve():
        raise ValueError(f"the export would overwrite the model in {like}: choose another folder")
    for pattern in (ADAPTER_CONFIG, *MODULE_LISTS, f"{DIFFUSERS}*.safetensors"):
        old = next(out.glob(pattern), None)
        is_replaced = like is not None and any(like.glob(pattern))
        if old and not is_replaced:
            as_like = "" if like else f", and pass this one as {option('like')}"
            raise ValueError(
                f"{out} holds {old.name}, which would be loaded instead of or along with the "
                f"export. Export into another folder{as_like}"
            )


def check_nothing_is_lost(contents: Contents, replaced: Iterable[Path]) -> None:
    """Raise ``ValueError`` if these files hold more of the run's model than the run does."""
    saved: list[SavedTensor] = []
    for path in replaced:
        with suppress(ProtocolError, OSError):  # a damaged file may be replaced
            saved += tensors_in(path)
    found = match(contents, saved)
    lost = list(found.untrained)
    if not found.is_renamed:
        lost += found.unknown
    if lost and (found.replaced or untrained_of(contents)):  # else the files hold another model
        raise ValueError(
            "the export would replace tensors that the run does not hold: "
            f"{shown_names(sorted(old.tensor.name for old in lost))}. Export into another folder, "
            f"and pass this one as {option('like')}"
        )


def weight_files(folder: Path, stem: str) -> set[Path]:
    """The weights of a model that is in ``folder`` already, and their index."""
    index = index_of(folder, stem)
    name = re.compile(rf"{stem}(-\d+-of-\d+)?\.safetensors")
    listed = {index, *(path for path in shards_in(index) if path.suffix == ".safetensors")}
    return {path for path in folder.glob("*") if path in listed or name.fullmatch(path.name)}


def changes_to(folder: Path, like: Like) -> Changes:
    """Compare the files of ``like`` with the target's. Raises if they cannot replace them."""
    configurations = (path for name, path in like.files.items() if name.match("*config.json"))
    has_code = any(NAMES_CODE.search(path.read_bytes()) for path in configurations)
    copied: dict[Path, Path] = {}
    kept: list[Path] = []
    for name, source in sorted(like.files.items()):
        old = folder / name
        if old.is_dir():
            raise IsADirectoryError(
                errno.EISDIR, "a folder has the name of a file to be written", str(old)
            )
        if old.exists() and filecmp.cmp(source, old, shallow=False):
            continue
        is_own = OWN.fullmatch(name.name) or (name.suffix == ".py" and not has_code)
        if is_own and os.path.lexists(old):
            kept.append(name)
        else:
            copied[name] = source
    held = (path.relative_to(folder) for path in (*folder.glob("*.*"), *folder.glob("*/*.jinja")))
    staying = (str(name) for name in held if name not in like.files)
    mixed = sorted(filter(TOKENIZER.fullmatch, staying))
    if mixed and any(TOKENIZER.fullmatch(str(name)) for name in copied):
        raise ValueError(
            f"{folder} holds {shown_names(mixed)}, which a loader would mix with the tokenizer of "
            f"{option('like')}. Remove such files, or export into a new folder"
        )
    return Changes(copied, tuple(kept))


def move_in(staging: Path, folder: Path, old_weights: Iterable[Path]) -> list[Path]:
    """Move all files of ``staging`` into ``folder``, and take the ``old_weights`` away.

    Returns the new names of the files that were in the way, and that no export had written.
    """
    new = {
        folder / path.relative_to(staging): path
        for path in sorted(staging.rglob("*"))
        if path.is_file()
    }
    old = sorted(path for path in {*new, *old_weights} if os.path.lexists(path))
    exported = set(filter(_is_exported, old))
    backups = [path.replace(_backup_of(path)) for path in old if path not in exported]
    for target, source in new.items():
        target.parent.mkdir(parents=True, exist_ok=True)
        source.replace(target)
    for path in exported - new.keys():
        path.unlink()
    return backups


def _is_exported(path: Path) -> bool:
    """Whether an export wrote this file of weights, or all the shards that this index names."""
    files = shards_in(path) if path.name.endswith(".index.json") else {path}
    return bool(files) and all(map(_has_round, files))


def _has_round(path: Path) -> bool:
    if path.suffix != ".safetensors" or not path.is_file():
        return False
    with path.open("rb") as file:
        return f'"{ROUND_KEY}"'.encode() in file.read(100)  # the metadata come first


def _backup_of(path: Path) -> Path:
    """A free name, as ``cp --backup=numbered`` chooses it."""
    # transformers takes any name that contains "tokenizer.model" for that file.
    name = path.name.replace(".", "_", 1) if TOKENIZER.fullmatch(path.name) else path.name
    names = (path.with_name(f"{name}.~{number}~") for number in count(1))
    return next(backup for backup in names if not os.path.lexists(backup))
