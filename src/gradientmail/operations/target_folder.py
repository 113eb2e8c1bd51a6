"""Moves an export into a folder that may already hold another model, or a user's files.

The folder must then load as the exported model. Only the earlier model's weights are deleted. Any
other file that is in the way gets a numbered name, since no list of names tells a model's files
from a user's.
"""

import errno
import filecmp
import os
import re
from collections.abc import Collection
from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import count
from pathlib import Path

from gradientmail.events.base import shown_names
from gradientmail.operations.model_folder import indexed

NEVER_LOADED = re.compile(
    r"\..*|(readme|licen[cs]e|notice|requirements)\b.*|.*\.(md|sh|ipynb|toml|log|png|jpg|pdf)",
    re.IGNORECASE,
)
"""Matches files that no loader reads. If the folder has its own, it keeps them."""
TEMPLATES = ("chat_template.jinja", "chat_template.json", "additional_chat_templates/*.jinja")
VOCABULARIES = ("tokenizer.json", "vocab.json", "vocab.txt", "merges.txt", "tekken.json")
VOCABULARIES += ("tokenizer.model", "spiece.model", "spm*.model", "sentencepiece*.model")
VOCABULARIES += ("tokenizer.model.v*", "*.bpe.model", "*.spm", "*.tiktoken")
TOKEN_OPTIONS = ("tokenizer_config.json", "added_tokens.json", "special_tokens_map.json")
SEARCHED_FOR = ("tokenizer.json", "tokenizer.model", "tekken.json")
"""transformers takes any name that contains one of these for that file, so backups must not."""
MOUNTED = ". A file that is mounted by itself cannot be replaced: mount its folder instead"
MOST_NAMED = 30
"""A warning names at most this many files."""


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
    changed = {name for name in copied if not _is_equal(staging / name, folder / name)}
    differing = {name for name in changed if os.path.lexists(folder / name)}
    configurations = b"".join(path.read_bytes() for path in staging.glob("*config.json"))
    runs_code = re.search(rb'"(auto_map|custom_pipelines)"', configurations)
    kept = {
        name
        for name in differing
        if NEVER_LOADED.fullmatch(name.name) or (name.suffix == ".py" and not runs_code)
    }
    aside = (differing - kept) | _hiding(staging, folder, changed).difference(copied)
    names = {path.relative_to(staging) for path in staging.rglob("*") if path.is_file()} - kept
    for path in (folder / name for name in names):
        if path.is_dir() and not path.is_symlink():
            raise IsADirectoryError(errno.EISDIR, "a folder is in the way of a file", str(path))
    backups = list[str]()
    for name in sorted(names | aside):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        if name in aside and (backup := _set_aside(folder / name)):
            backups.append(str(backup.relative_to(folder)))
        if name in names:
            put_in_place(staging / name, folder / name)
    for path in old_weights - {folder / name for name in names}:
        path.unlink(missing_ok=True)  # another export may have been quicker
    told = (
        (f"files of {folder} were in the way, and are renamed to ", backups, ""),
        (f"{folder} keeps its own ", sorted(map(str, kept)), ", not those of --like"),
    )
    return [start + shown_names(files, MOST_NAMED) + end for start, files, end in told if files]


def put_in_place(finished: Path, target: Path) -> None:
    """Rename ``finished`` to ``target``. An error names ``target``, not the hidden file."""
    try:
        finished.replace(target)
    except OSError as error:
        advice = MOUNTED if error.errno == errno.EBUSY else ""
        raise OSError(error.errno, f"{error.strerror}{advice}", str(target)) from error


def _hiding(staging: Path, folder: Path, changed: Collection[Path]) -> set[Path]:
    """The files of ``folder`` that a loader would mix with a ``changed`` one, or prefer to it."""

    def changes(*patterns: str) -> bool:
        return any(fnmatchcase(str(name), pattern) for name in changed for pattern in patterns)

    patterns = list[str]()
    if changes(*VOCABULARIES, *TOKEN_OPTIONS):
        has_vocabulary = any(any(staging.glob(pattern)) for pattern in VOCABULARIES)
        patterns += VOCABULARIES + TOKEN_OPTIONS if has_vocabulary else TOKEN_OPTIONS[1:]
    options = Path(TOKEN_OPTIONS[0])
    if changes(*VOCABULARIES, *TEMPLATES) or (
        options in changed
        and re.search(rb'"chat_template":\s*["\[]', (staging / options).read_bytes())
    ):
        patterns += TEMPLATES
    if changes("preprocessor_config.json"):
        patterns.append("processor_config.json")
    return {path.relative_to(folder) for pattern in patterns for path in folder.glob(pattern)}


def _is_equal(new: Path, old: Path) -> bool:
    """Whether ``old`` is known to have the bytes of ``new``."""
    with suppress(OSError):
        return filecmp.cmp(new, old, shallow=False)
    return False


def _set_aside(path: Path) -> Path | None:
    """Rename a file as ``cp --backup=numbered`` does; None if another export has just done so."""
    name = path.name.replace(".", "_", 1) if path.name.startswith(SEARCHED_FOR) else path.name
    for backup in (path.with_name(f"{name}.~{number}~") for number in count(1)):
        with suppress(FileExistsError):
            backup.touch(exist_ok=False)  # so that no other export takes this name
            break
    try:
        return path.replace(backup)
    except OSError as error:
        backup.unlink()
        if error.errno != errno.ENOENT:
            raise
    return None
