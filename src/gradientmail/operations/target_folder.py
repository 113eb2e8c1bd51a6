"""Moves an export into a folder that may already hold another model, or a user's files.

The folder must then load as the exported model. Only the earlier model's weights are deleted. Any
other file that is in the way gets a numbered name, since no list of names tells a model's files
from a user's.
"""

import filecmp
import os
import re
from collections.abc import Collection
from itertools import count
from pathlib import Path

from gradientmail.events.base import shown_names
from gradientmail.operations.model_folder import indexed

NEVER_LOADED = re.compile(
    r"\..*|(readme|licen[cs]e|notice|requirements)\b.*|.*\.(md|sh|ipynb|toml|log|png|jpg|pdf)",
    re.IGNORECASE,
)
"""Matches files that no loader reads. If the folder has its own, it keeps them."""
OVERRIDING = {
    "config.json": ("generation_config.json",),
    "tokenizer_config.json": (
        "added_tokens.json",
        "additional_chat_templates/*.jinja",
        "chat_template.jinja",
        "chat_template.json",
        "special_tokens_map.json",
        "tokenizer.json",
    ),
}
"""For each configuration, the files that a loader prefers to it. They go when it is replaced."""


def weight_files(folder: Path, stem: str) -> set[Path]:
    """The weights of a model that is in ``folder`` already, and their index."""
    index = folder / f"{stem}.safetensors.index.json"
    listed = {index, *(path for path in indexed(index).values() if path.suffix == ".safetensors")}
    name = re.compile(rf"{stem}(-\d+-of-\d+)?\.safetensors")
    return {path for path in folder.glob("*") if path in listed or name.fullmatch(path.name)}


def move_model(staging: Path, folder: Path, stem: str, copied: Collection[Path]) -> list[str]:
    """Move all files of ``staging`` into ``folder``; return warnings about those in the way.

    ``copied`` names the files that are not weights, relative to ``staging``.
    """
    old_weights = weight_files(folder, stem)
    differing = {name for name in copied if _differs(staging / name, folder / name)}
    runs_code = any(b'"auto_map"' in path.read_bytes() for path in staging.glob("*config.json"))
    kept = {
        name
        for name in differing
        if NEVER_LOADED.fullmatch(name.name) or (name.suffix == ".py" and not runs_code)
    }
    outdated = {
        path.relative_to(folder)
        for name in differing
        for pattern in OVERRIDING.get(str(name), ())
        for path in folder.glob(pattern)
    }
    aside = (differing - kept) | outdated.difference(copied)
    names = {path.relative_to(staging) for path in staging.rglob("*") if path.is_file()} - kept
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
    backups = [str(_set_aside(folder / name).relative_to(folder)) for name in sorted(aside)]
    new = {(staging / name).replace(folder / name) for name in sorted(names)}
    for path in old_weights - new:
        path.unlink(missing_ok=True)  # another export may have been quicker
    warnings = list[str]()
    if backups:
        warnings.append(
            f"files of {folder} were in the way, and are renamed to {shown_names(backups)}"
        )
    if kept:
        own = shown_names(sorted(map(str, kept)))
        warnings.append(f"{folder} keeps its own {own}, not those of --like")
    return warnings


def _differs(new: Path, old: Path) -> bool:
    """Whether ``old`` exists, and is not known to have the bytes of ``new``."""
    try:
        return not filecmp.cmp(new, old, shallow=False)
    except OSError:
        return os.path.lexists(old)


def _set_aside(path: Path) -> Path:
    """Rename a file as ``cp --backup=numbered`` does, and return its new path."""
    names = (path.with_name(f"{path.name}.~{number}~") for number in count(1))
    return path.rename(next(name for name in names if not os.path.lexists(name)))
