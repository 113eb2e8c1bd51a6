"""Warns if a folder or prefix looks mistyped. This is no error, since a run may be stored there."""

import os
import re
import sys
from collections.abc import Iterable, Iterator
from functools import cache
from unicodedata import is_normalized
from urllib.parse import quote

from gradientmail.events import MailboxCaution, log_events
from gradientmail.mailbox.base import Caution

OPTION = (
    r"(?i)[&?;\uff1f](endpoint|region|checksums|addressing|Request|Server|SSE|Expected|Storage)\w*="
)
"""Matches an option of an ``s3://`` URL that has become a part of the prefix."""
OPTION_ADVICE = (
    "put ? before the first option of the URL: s3://bucket/prefix?region=...&endpoint=..."
)
VARIABLE = r"\$[A-Za-z_]\w*|\$[{(][^/]*[})]|\{[A-Za-z_][\w.]*\}|%[A-Z_]{3,}%|%[jJ]\b|<[\w-]+>"
"""Matches the placeholders of shells, format strings, Slurm and manuals."""
VARIABLE_ADVICE = "expand the variable first, with os.path.expandvars or an f-string"
INVISIBLE = r"[\u00a0\u00ad\u200b\u200e\u200f\u202a-\u202e\u2060\u2066-\u2069\ufeff]"
"""Matches invisible characters, but no joiners: Persian and emoji need those."""
PASTED = rf"{INVISIBLE}|[\"'`\u2019\u201d\\*]$| --[a-z]+|/manifest\.json$"
"""Matches text that gets copied along with an address, such as quotes and invisible characters."""
REMOTE = (
    r"(:?[A-Za-z][\w-]+|([\w-]+\.)+[A-Za-z]{2,}|\d+(\.\d+){3}|\[[\da-fA-F:]+\])"
    r":(?=[A-Za-z~]|\.\D|\d{4,5}/)|\w+%3[Aa](%2[Ff]|/)|\d{1,3}(\.\d{1,3}){3}(?=/)"
    r"|((s3|oss|storage|minio)[\w-]*(\.[\w-]+)+\.[a-z]{2,}|[\w.-]+\.com)(?=/)"
)
"""Matches the start of a relative path that looks like a remote of rclone or scp, or a host."""
REMOTE_ADVICE = (
    "write s3://bucket/prefix?endpoint=https://host for a bucket, or an absolute path for a folder "
    "on this machine alone"
)
JOINED = r"(^|/)[A-Za-z][\w+.@-]+:/|/~/"
"""Matches a URL's scheme, or a home folder, that has become a part of a path."""
ADVICE = {OPTION: OPTION_ADVICE, VARIABLE: VARIABLE_ADVICE, PASTED: "remove it on every node"}


def typos_in(place: str) -> Iterator[Caution]:
    """The likely mistakes in any path or prefix."""
    for pattern, advice in ADVICE.items():
        if found := re.search(pattern, place):
            yield _literal(found[0], advice)


def typos_in_folder(path: str) -> Iterator[Caution]:
    """The likely mistakes in a mailbox's path, which may be meant as a bucket's address."""
    yield from typos_in(path)
    if found := re.match(REMOTE, path):
        yield _literal(found[0], REMOTE_ADVICE)
    if found := re.search(JOINED, path):
        advice = "pass a URL as a string, and join neither it nor a ~ to another folder"
        yield _literal(found[0], advice)
    if (found := re.match(r"//[^/]+/", path)) and not os.path.lexists(found[0]):
        yield _literal(found[0], "mount the share first, and pass a path below its mount point")
    if _is_garbled(path):
        detail = f"this locale may have misread the path as {path!a}, which is another folder"
        yield Caution("address", detail, "set PYTHONUTF8=1")


def typos_in_bucket(prefix: str, region: str | None, endpoint: str | None) -> Iterator[Caution]:
    """The likely mistakes in a bucket's address."""
    yield from typos_in(prefix)
    if not is_normalized("NFC", prefix):  # an umlaut can be one code point or two
        advice = "use the Unicode form NFC on every node: another spelling is another run"
        yield _literal(prefix, advice)
    if encoded := _if_misread(prefix):
        detail = f"this locale may have misread the prefix as {prefix!a}, which is another run"
        yield Caution("address", detail, f"set PYTHONUTF8=1, or write {encoded} in a URL")
    for part in re.findall(r"\b(?:REGION|ACCOUNT)\b", f"{region} {endpoint}"):
        yield Caution("address", f"{part} is a placeholder", f"replace it with your {part.lower()}")


def _if_misread(prefix: str) -> str:
    """If ``prefix`` may be UTF-8 that was decoded by another locale, what to write; else empty."""
    try:
        meant = prefix.encode(sys.getfilesystemencoding()).decode()
    except UnicodeError:
        return "it percent-encoded" if _is_garbled(prefix) else ""
    return "" if meant == prefix else quote(meant)


def _is_garbled(argument: str) -> bool:
    """Whether the C library may have decoded ``argument`` in a way that Python cannot undo."""
    try:
        argument.encode(sys.getfilesystemencoding(), "surrogateescape")
    except UnicodeEncodeError:  # it maps stray bytes to these
        return bool(re.search(r"[\x80-\x9f\u20ac\ue000-\uf8ff]", argument))
    return False


def warn_of(typos: Iterable[Caution]) -> None:
    """Log each of ``typos`` as a warning, once per process."""
    for one in typos:
        _log(one)


def _literal(part: str, advice: str) -> Caution:
    detail = f"{part!a} is taken literally, as a part of the name of a folder or prefix"
    return Caution("address", detail, advice)


@cache
def _log(typo: Caution) -> None:
    log_events(MailboxCaution(subject=typo.subject, detail=typo.detail, advice=typo.advice))
