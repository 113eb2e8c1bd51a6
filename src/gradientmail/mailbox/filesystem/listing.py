"""Lists the keys below a folder in order. It reads only subfolders that can hold matching keys."""

# This file avoids pathlib, which hides the individual system calls and their errno.
# ruff: noqa: PTH100, PTH112, PTH118, PTH120, PTH208

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from unicodedata import normalize

from gradientmail.mailbox.base import is_key
from gradientmail.mailbox.filesystem.os_errors import NEVER_THERE

OF_THE_SYSTEM = {
    "lost+found",
    ".Trashes",
    ".Spotlight-V100",
    ".fseventsd",
    ".DocumentRevisions-V100",
    ".TemporaryItems",
    "System Volume Information",
    "$RECYCLE.BIN",
}
"""System folders at the top of a disk. They hold no objects, and users may not read them."""


def located(path: str) -> str:
    """The absolute path of the root that a user has named.

    A ``..`` after a symbolic link leaves the link's target, as it does for the system. Version
    0.1.0 left the link's own folder instead, so a run that lies there is still found.
    """
    plain = _spelled_as_run(os.path.abspath(path))
    above, dots, below = f"{path}/".rpartition("/../")
    if not dots or os.path.isdir(os.path.join(plain, "blobs")):
        return plain
    parent = as_spelled_there(f"{above}/..")
    if os.path.realpath(parent) == os.path.realpath(os.path.abspath(parent)):
        return plain
    return _spelled_as_run(os.path.normpath(f"{os.path.realpath(parent)}/{below}"))


def _spelled_as_run(path: str) -> str:
    """Like ``as_spelled_there``. If several spellings exist, one that holds a run is preferred."""
    return os.path.dirname(as_spelled_there(os.path.join(path, "blobs")))


def as_spelled_there(path: str) -> str:
    """``path``, or an existing path that differs from it only in Unicode normalization.

    An ``ä`` can be one code point or two, and file systems may treat these as different names.
    If the locale cannot encode ``path``, its UTF-8 bytes become the name, as on other machines.
    """
    try:
        os.fsencode(path)
    except UnicodeEncodeError:
        path = os.fsdecode(path.encode(errors="surrogateescape"))
    above, name = os.path.split(path)
    if not name or os.path.lexists(path):
        return path
    if not path.isascii() and (whole := next(_spellings(path), None)):
        return whole
    return os.path.join(as_spelled_there(above), name)


def _spellings(path: str) -> Iterator[str]:
    """The existing paths that equal ``path`` except for normalization. Exact names come first."""
    above, name = os.path.split(path)
    is_plain = above.isascii() or not name
    for parent in [above] if is_plain else _spellings(above):
        if os.path.lexists(exact := os.path.join(parent, name)):
            yield exact
        if not name.isascii():
            for other in _candidates(parent, name):
                if other != name and _composed(other) == _composed(name):
                    yield os.path.join(parent, other)


def _candidates(folder: str, name: str) -> list[str]:
    """The names in ``folder``. If it cannot be listed, those that are usual forms of ``name``."""
    with suppress(OSError):
        return sorted(os.listdir(folder))
    forms = (normalize(form, _composed(name)) for form in ("NFC", "NFD"))
    names = (os.fsdecode(one.encode(errors="replace")) for one in forms)
    return [one for one in names if os.path.lexists(os.path.join(folder, one))]


def _composed(name: str) -> str:
    """A file's name as text in the form NFC. Bytes that cannot be decoded are read as Latin-1."""
    text = re.sub("[\udc80-\udcff]", lambda byte: chr(ord(byte[0]) & 0xFF), _decoded(name))
    return normalize("NFC", text)


def _decoded(name: str) -> str:
    """A file's name as text. If its bytes are UTF-8, they are read so in every locale."""
    if not name.isascii():
        with suppress(UnicodeDecodeError):
            return os.fsencode(name).decode()
    return name


def path_of_key(root: str, key: str) -> str:
    """The path of a key or of a prefix. Its names are UTF-8, so that all locales agree on them.

    Version 0.1.0 writes names in the locale's encoding. Where such a name exists, it is used.
    """
    if key.isascii():
        return os.path.join(root, key)
    path = root
    for name in key.split("/"):
        local, shared = (os.path.join(path, one) for one in (name, os.fsdecode(name.encode())))
        path = local if local != shared and os.path.lexists(local) else shared
    return path


def list_keys(root: str, prefix: str, after: str) -> Sequence[str]:
    """The keys of regular files below ``root``, sorted and filtered as in ``Mailbox.list``.

    Symbolic links are not followed, and names that no put could have made are left out. Folders
    may appear or disappear during the listing. Any other ``OSError`` propagates.
    """
    keys: list[str] = []
    pending = [prefix[: prefix.rfind("/") + 1]]
    while pending:
        key = pending.pop()
        if key and not key.endswith("/"):
            keys.append(key)
        else:
            pending.extend(reversed(_children(root, key, prefix, after)))
    return keys


def _children(root: str, base: str, prefix: str, after: str) -> Sequence[str]:
    """Return the matching objects and subfolders in the folder ``base``, sorted.

    A subfolder's name gets a trailing ``/``, so that it sorts where its keys belong: ``a-b``,
    ``a.b``, then everything in ``a/``. Code points sort as their UTF-8 bytes do.
    """
    children: list[str] = []
    try:
        with os.scandir(path_of_key(root, base)) as entries:
            for entry in entries:
                child = base + _decoded(entry.name)
                if not child.startswith(prefix) or not is_key(child):
                    continue
                if entry.is_file(follow_symlinks=False):
                    if child > after:
                        children.append(child)
                elif entry.is_dir(follow_symlinks=False) and child not in OF_THE_SYSTEM:
                    child += "/"
                    if child > after or after.startswith(child):
                        children.append(child)
    except OSError as error:
        # Skip a hidden folder that this user may not read, unless the prefix points into it. It
        # may be another user's trash, or the index that a Synology NAS puts into every folder.
        is_hidden = re.search(r"/(\.|@eaDir/)", f"/{base}") and not prefix.startswith(base)
        if error.errno not in NEVER_THERE and not (
            is_hidden and isinstance(error, PermissionError)
        ):
            raise
    return sorted(set(children))
