"""Warns if a folder or prefix looks mistyped. This is no error, since a run may be stored there."""

import os
import re
from functools import cache
from unicodedata import is_normalized

from gradientmail.events import MailboxCaution, log_events

OPTION = r"(?i)[&?;](endpoint|region|checksums|addressing|Request|Server|SSE|Expected|Storage)\w*="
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
    r":?[A-Za-z][\w-]+:(?=[A-Za-z~]|\d{4,5}/)"
    r"|((s3|oss|storage)[\w-]*(\.[\w-]+)+\.[a-z]{2,}|[\w.-]+\.com)(?=/)"
)
"""Matches the start of a relative path that looks like a remote of rclone or scp, or a host."""
REMOTE_ADVICE = (
    "write s3://bucket/prefix?endpoint=https://host for a bucket, or an absolute path for a folder "
    "on this machine alone"
)
ADVICE = {OPTION: OPTION_ADVICE, VARIABLE: VARIABLE_ADVICE, PASTED: "remove it on every node"}


def warn_of_typos(place: str) -> None:
    """Log a warning for each likely mistake in a path or prefix, once per process."""
    for pattern, advice in ADVICE.items():
        if found := re.search(pattern, place):
            _warn(found[0], advice)


def warn_of_path(path: str) -> None:
    """Warn of likely typos in a folder's path, and also if it looks like a bucket's address."""
    warn_of_typos(path)
    if found := re.match(REMOTE, path):
        _warn(found[0], REMOTE_ADVICE)
    if found := re.search(r"/((s3[an]?|gs|hf|https?):|~)/", path):
        _warn(found[0], "do not join a URL, or a path that begins with ~, to another folder")
    if (found := re.match(r"//[^/]+/", path)) and not os.path.lexists(found[0]):
        _warn(found[0], "mount the share first, and pass a path below its mount point")


def warn_of_spelling(prefix: str) -> None:
    """Log a warning if ``prefix`` is not in the Unicode form NFC.

    An ``ä`` can be one code point or two, and a bucket treats these as different names.
    """
    if not is_normalized("NFC", prefix):
        _warn(prefix, "use the Unicode form NFC on every node: another spelling is another run")


def warn_of_placeholders(*options: str | None) -> None:
    """Log a warning if a region or an endpoint still has a placeholder from an example."""
    for part in re.findall(r"\b(?:REGION|ACCOUNT)\b", " ".join(filter(None, options))):
        _log(f"{part} is a placeholder", f"replace it with your bucket's {part.lower()}")


def _warn(part: str, advice: str) -> None:
    _log(f"{part!a} is taken literally, as a part of the name of a folder or prefix", advice)


@cache
def _log(detail: str, advice: str) -> None:
    log_events(MailboxCaution(subject="address", detail=detail, advice=advice))
