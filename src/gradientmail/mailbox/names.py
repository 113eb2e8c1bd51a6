"""Maps a mailbox's keys to the names of objects in a bucket.

``base`` is the run's prefix in the bucket: empty, or a folder with its trailing ``/``.
"""

import re

from gradientmail.mailbox.base import MAX_KEY_BYTES, RESERVED, check_key

BELOW_SLASH = re.compile(r"[\x00-\x2e]")
"""Matches characters that sort before ``/``. Stores order keys that contain them differently."""


def name_of(base: str, key: str) -> str:
    """The name of a key's object; ``ValueError`` for an invalid key."""
    name = base + check_key(key)
    if key.partition("/")[0] == RESERVED:
        raise ValueError(f"mailbox key {key!r} lies in {RESERVED}, which the store reserves")
    if len(name.encode()) > MAX_KEY_BYTES:
        raise ValueError(
            f"mailbox key {key[:60]!r}... is longer than {MAX_KEY_BYTES} bytes with the prefix "
            f"{base[:-1]!r}; use a shorter prefix"
        )
    return name


def may_begin_a_key(base: str, prefix: str) -> bool:
    """Whether any valid key can have this prefix. If not, no request is needed."""
    if prefix.rpartition("/")[2] in ("", ".", ".."):
        prefix += "x"  # such a part is no name yet, but may begin one
    try:
        return len((base + check_key(prefix)).encode()) <= MAX_KEY_BYTES
    except ValueError:
        return False


def start_after(base: str, prefix: str, after: str) -> str:
    """Return a name after which a listing skips no wanted key on any store; empty if none does.

    Some stores compare keys folder by folder, so that ``a/b`` comes before ``a-b``. Given
    ``after`` itself, they would skip wanted keys. So this cuts the file name in ``after`` at
    its first character that sorts before ``/``, and then drops one more character. All stores
    agree on which keys follow the result. The caller filters out the few extra keys.

    This applies only if ``after`` lies directly in the folder ``prefix``, such as ``rounds/``.
    """
    rest = after.removeprefix(prefix)
    if not prefix.endswith("/") or rest == after or "/" in rest:
        return ""
    rest = BELOW_SLASH.split(rest, maxsplit=1)[0][:-1]
    return base + prefix + rest if rest else ""
