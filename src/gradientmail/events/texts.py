"""Prepares text that one node writes into the mailbox, and that other machines display."""

import re

LONGEST = 300
"""A line is cut to this many characters."""
SEARCHED = 10 * LONGEST
"""Credentials are searched for in this many characters."""

_LOGIN = re.compile(r"(?<=://)\S*@|[^\s:/'\"(]+:(?!//)\S*@")
"""Matches ``user:password@``, with or without a scheme. A password may contain ``/`` and ``@``."""
_QUERY = re.compile(r"(?<=[?#])[^\s=]*=[^\s'\")]*")
"""Matches the query of an address, which may hold a token or a signature."""


def one_line(text: str) -> str:
    """Return the first line of ``text``, shortened, and without control characters."""
    line = text.strip().partition("\n")[0].strip()
    if len(line) > LONGEST:
        line = line[: LONGEST - 3] + "..."
    return "".join(char if char.isprintable() else "?" for char in line)


def without_credentials(text: str) -> str:
    """Return the beginning of ``text``, without the logins and queries of any addresses in it."""
    if len(text) > SEARCHED:  # leave out the word that is cut, since its "@" may be missing
        text = text[:SEARCHED].rpartition(" ")[0]
    return _QUERY.sub("***", _LOGIN.sub("***@", text))
