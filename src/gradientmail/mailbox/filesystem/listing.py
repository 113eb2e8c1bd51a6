"""Maps keys to paths, and lists the keys below a folder in order."""

import errno
import os
import re
from collections.abc import Sequence

from gradientmail.mailbox.base import is_key
from gradientmail.mailbox.filesystem.os_errors import NOTHING_THERE

NEVER_THERE = NOTHING_THERE | {errno.ENAMETOOLONG}
"""Errors for a folder that does not or cannot exist."""
SYSTEM_FOLDER = re.compile(r"(^|/)([.@$]|lost\+found/|System Volume Information/)")
"""Matches the trash and index folders of disks and servers, which users often may not read."""


def located(path: str) -> str:
    """The absolute path of the root that a user has named.

    A ``..`` after a symbolic link leaves the link's target, as it does for the system. A run
    that lies beside the link itself, where the oldest runs were put, is still found.
    """
    try:
        os.fsencode(path)
    except UnicodeEncodeError:  # this locale lacks a character
        path = _to_file_name(path)
    plain = os.path.abspath(path)
    if ".." not in path:
        return plain
    real = os.path.realpath(path)
    if os.path.realpath(plain) == real or os.path.isdir(f"{plain}/blobs"):
        return plain
    return real


def path_of_key(root: str, key: str) -> str:
    """The path of a key or of a prefix."""
    return os.path.join(root, _to_file_name(key))


def _to_file_name(text: str) -> str:
    """The file name whose bytes are ``text`` in UTF-8, so that all locales agree on it."""
    return text if text.isascii() else os.fsdecode(text.encode(errors="surrogateescape"))


def _from_file_name(name: str) -> str:
    return name if name.isascii() else os.fsencode(name).decode(errors="surrogateescape")


def list_keys(root: str, prefix: str, after: str) -> Sequence[str]:
    """The keys of regular files below ``root``, sorted and filtered as in ``Mailbox.list``.

    It reads only folders that can hold such keys, and follows no symbolic link. Folders may appear
    or disappear meanwhile.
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


def list_folders(root: str, prefix: str) -> Sequence[str]:
    """The names of the folders directly in ``prefix``, without symbolic links."""
    children = _children(root, prefix, prefix, after="")
    return [child[len(prefix) : -1] for child in children if child.endswith("/")]


def may_hold_keys(folder: str, after: str) -> bool:
    """Whether ``folder``, which ends in ``/``, can hold keys that are greater than ``after``."""
    return folder > after or after.startswith(folder)


def _children(root: str, base: str, prefix: str, after: str) -> Sequence[str]:
    """Return the matching objects and subfolders in the folder ``base``, sorted.

    A subfolder's name gets a trailing ``/``, so that it sorts where its keys belong: ``a-b``,
    ``a.b``, then everything in ``a/``. Code points sort as their UTF-8 bytes do.
    """
    children: set[str] = set()
    try:
        with os.scandir(path_of_key(root, base)) as entries:
            for entry in entries:
                child = base + _from_file_name(entry.name)
                if not child.startswith(prefix) or not is_key(child):
                    continue
                if entry.is_dir(follow_symlinks=False):
                    child += "/"
                    if may_hold_keys(child, after):
                        children.add(child)
                elif entry.is_file(follow_symlinks=False) and child > after:
                    children.add(child)
    except PermissionError:
        if prefix.startswith(base) or not SYSTEM_FOLDER.search(base):
            raise
    except OSError as error:
        if error.errno not in NEVER_THERE:
            raise
    return sorted(children)
