"""Opens a mailbox by its URL.

    s3://bucket/prefix?endpoint=https://…&region=…&checksums=…&addressing=…&RequestPayer=…
    file:///absolute/path      or a folder's plain path, absolute or relative
    memory://name              one store per process and name

Parsing is strict, because a mailbox opened in the wrong place starts a new, empty run. A likely
typo is an error that says what to write instead, or a warning (``typos.py``). Errors never repeat a
URL's credentials.
"""

import os
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from random import Random
from typing import Any, get_args
from urllib.parse import unquote_to_bytes, urlsplit

from gradientmail.clock import MonotonicClock
from gradientmail.mailbox.base import Mailbox, check_key
from gradientmail.mailbox.filesystem.listing import as_spelled_there
from gradientmail.mailbox.filesystem.store import FilesystemMailbox
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.mailbox.retrying import RetryingMailbox
from gradientmail.mailbox.s3.addresses import OTHERS, UNUSABLE, mailbox_url
from gradientmail.mailbox.s3.advice import KEY_VARIABLE
from gradientmail.mailbox.s3.client import (
    PARAMETERS,
    SECRET_PARAMETERS,
    Addressing,
    Checksums,
    check_endpoint,
    did_you_mean,
)
from gradientmail.mailbox.s3.store import S3Mailbox
from gradientmail.mailbox.typos import OPTION, OPTION_ADVICE
from gradientmail.runtime.fork_safety import lock_over_forks

CHOICES = {"checksums": get_args(Checksums.__value__), "addressing": get_args(Addressing.__value__)}
URL_PARAMETERS = tuple(name for name in PARAMETERS if name not in SECRET_PARAMETERS)
S3_OPTIONS = ("endpoint", "region", *CHOICES, *URL_PARAMETERS)
RANGES_AT_ONCE = 6
"""A command downloads this many byte ranges at a time. A session's default is the same."""
EXAMPLE = "s3://bucket/prefix, file:///folder, memory://name or the path of a folder"
NOT_LOCAL = re.compile(
    r"[\w.-]+@[\w.-]+:(?!\d\d)|\d+(\.\d+){3}:/"
    r"|(r2|b2|gcs|minio|remote|g?drive|dropbox|onedrive):\w"
    r"|(s3|gs|https?)\uff1a?//|\$\{?[A-Z_][A-Z\d_]*\}?(/|$)"
)
"""Matches scp, NFS and rclone addresses, a URL without its colon, and an unexpanded variable."""
HIDDEN_OPTION = r"[?&;][\w-]*(?:key|secret|token|signature|credential|password)[\w-]*="
"""Matches the start of an option whose value may be a secret."""
CREDENTIAL = re.compile(
    r"[&;]((aws|x-amz)?[_-]?((secret|access|secret[_-]?access)[_-]?key([_-]?id)?"
    r"|(session|security)[_-]?token|credential|signature|secret|password))=",
    re.IGNORECASE,
)
"""Matches an option that surely holds a credential. A prefix may contain ``&max_tokens=``."""
NO_CREDENTIALS = (
    "credentials do not belong in the URL of a mailbox: boto3 finds them in its own files, in the "
    "environment or by the machine's role"
)
OTHER_SCHEMES = {
    "gs": "Google Cloud Storage is reached by its S3 interface: "
    "s3://bucket/prefix?endpoint=https://storage.googleapis.com&region=auto"
    "&checksums=when_required",
    "hf": "Hugging Face's buckets are reached by their S3 interface: "
    "s3://bucket/prefix?endpoint=https://... (docs/mailboxes.md says which)",
    "s3a": "write s3://",
    "s3n": "write s3://",
    "http": "an address of a server goes into the query: s3://bucket/prefix?endpoint=http://...",
    "https": "an address of a server goes into the query: s3://bucket/prefix?endpoint=https://...",
}


@dataclass(frozen=True, slots=True)
class S3Location:
    """The parts of an ``s3://`` URL, as arguments of ``S3Mailbox``."""

    bucket: str
    prefix: str
    endpoint_url: str | None = None
    region: str | None = None
    request_checksums: Checksums = "when_supported"
    addressing: Addressing = "auto"
    parameters: Mapping[str, str] = field(default_factory=dict)


_memories: dict[str, MemoryMailbox] = {}
_memories_lock = lock_over_forks()


def open_mailbox(url: str | os.PathLike[str], *, create: bool = True) -> Mailbox:
    """Open the store at ``url``. The module's docstring lists the forms of URLs.

    A plain path is taken literally, and may be relative to the current directory. A leading ``~``
    is refused, not expanded. Percent-encoding is decoded only in URLs. ``create=False`` is for
    readers: a missing folder is then a ``FileNotFoundError``.

    An ``s3://`` URL takes these options of ``S3Mailbox``. Credentials come from boto3, never from
    the URL.

    * ``endpoint``: an ``http://`` or ``https://`` address
    * ``region``
    * ``checksums``: ``when_supported`` or ``when_required``
    * ``addressing``: ``auto``, ``path`` or ``virtual``
    * any entry of ``parameters`` except ``SSECustomerKey``, such as ``RequestPayer=requester``

    Raises ``ValueError`` for a malformed URL, ``TypeError`` for anything but a string or a path,
    and whatever the store's constructor raises.
    """
    if isinstance(url, os.PathLike):
        path = os.fspath(url)
        if isinstance(path, str):
            _refuse_address(path)
            return FilesystemMailbox(path, create=create)
    if not isinstance(url, str):
        raise TypeError(f"the URL of a mailbox must be a str or a path, not {type(url).__name__}")
    if (folder := path_of(url)) is not None:
        return FilesystemMailbox(folder, create=create)
    scheme, rest = _split_scheme(url)
    return _memory(rest) if scheme == "memory" else S3Mailbox(**asdict(parse_s3_url(url)))


def open_to_read(url: str, *, at_once: int, customer_key: str = "") -> Mailbox:
    """Open the store at ``url`` for reading, with up to ``at_once`` requests at a time.

    Since a user is waiting, the returned mailbox gives up if no call succeeds for a few seconds.
    It may also write a stop request, which needs no create-once.
    """
    options = {"max_concurrency": at_once, "allow_overwrites": True}
    store = open_with_key(url, customer_key, create=False, **options)
    if isinstance(store, S3Mailbox):
        store.limit_ranges(RANGES_AT_ONCE)
    return RetryingMailbox(
        store, clock=MonotonicClock(), random=Random(), retries=3, while_others_succeed=True
    )


def open_with_key(url: str, customer_key: str, *, create: bool = True, **options: Any) -> Mailbox:
    """Like ``open_mailbox``, but pass ``options`` and any ``customer_key`` to an S3 store."""
    if _split_scheme(url)[0] != "s3":
        return open_mailbox(url, create=create)
    arguments = asdict(parse_s3_url(url))
    if customer_key:
        secret = {"SSECustomerKey": customer_key}
        arguments["parameters"] = {**secret, **arguments["parameters"]}
    return S3Mailbox(**arguments, **options)


def _memory(name: str) -> MemoryMailbox:
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]*", name):
        raise ValueError(
            f"{_shown(f'memory://{name}')}: write memory:// and a name of letters, digits and . _ -"
        )
    with _memories_lock:
        return _memories.setdefault(name, MemoryMailbox())


def _refuse_address(text: str) -> None:
    """Raise ``ValueError`` if ``text`` is a remote address that would become a new local folder."""
    if os.path.lexists(text):
        return
    for domain, why in UNUSABLE.items():
        if re.match(rf"(https?://)?([\w-]+\.)*({domain})/", text):
            raise ValueError(
                f"this is a link to {why}. Use a bucket (s3://bucket/prefix) or a folder on a "
                "network mount; docs/mailboxes.md lists stores"
            )
    if re.match(r"(\w+://)?(arn:[\w-]+:s3::\d+:accesspoint/|\w+\.mrap\.accesspoint\.s3-)", text):
        raise ValueError(
            "this is a Multi-Region Access Point. Its buckets are copies that lag, so it cannot "
            "create an object only once; use one of them: s3://bucket/prefix"
        )
    if text.startswith("s3://s3://"):
        raise ValueError(f"{_shown(text)} has the scheme twice; write s3://bucket/prefix")
    address = text if ":accesspoint/" in text else text.removeprefix("s3://")
    address = address.replace(":accesspoint:", ":accesspoint/")
    if meant := mailbox_url(_masked(address)):
        raise ValueError(
            f"this is the address of a bucket; the URL of a mailbox in it is {meant!r}"
        )
    if NOT_LOCAL.match(text):
        raise ValueError(
            f"{_shown(text)} would be a new folder on this machine alone. Mount a remote folder "
            "first, expand variables, or write s3://bucket/prefix?endpoint=https://host. For a "
            "local folder of this name, put ./ before it"
        )
    if OTHERS.match(text):
        raise ValueError(
            f"{_shown(text)} looks like the address of a store; write "
            "s3://bucket/prefix?endpoint=https://host, or an absolute path if it is a folder"
        )


def _split_scheme(url: str) -> tuple[str, str]:
    """Split ``url`` at ``://`` into the scheme and the rest. A plain path has an empty scheme."""
    if not url:
        raise ValueError(f"the URL of a mailbox is empty; write {EXAMPLE}")
    if re.search(r"[\x00-\x1f\x7f]", url) or url != url.strip():
        raise ValueError(
            f"{_shown(url)} begins or ends with a space or contains control characters"
        )
    _refuse_address(url)
    found = re.match(r"([A-Za-z][A-Za-z0-9+.-]+):(/*)", url)
    if found is None or (not found[2] and found[1].lower() not in ("s3", "file", "memory")):
        return "", url
    scheme, rest = found[1].lower(), url[found.end(1) + 3 :]
    if scheme in OTHER_SCHEMES:
        raise ValueError(f"{scheme}:// is not a kind of mailbox: {OTHER_SCHEMES[scheme]}")
    if scheme not in ("s3", "file", "memory"):
        raise ValueError(f"{scheme}: is not a kind of mailbox; write {EXAMPLE}")
    if len(found[2]) < 2:
        raise ValueError(
            f"{scheme}:{found[2]} needs two slashes ({'/' * 3 if scheme == 'file' else '//'} "
            f"after the colon); write {EXAMPLE}"
        )
    return scheme, rest


def path_of(url: str) -> str | None:
    """Return the path of the folder that ``url`` names, or None if the store is not a folder.

    Raises ``ValueError`` as ``open_mailbox`` does.
    """
    scheme, _ = _split_scheme(url)
    if scheme == "file":
        return as_spelled_there(parse_file_url(url))
    return _check_path(url) if not scheme else None


def _check_path(path: str) -> str:
    """Return ``path``; ``ValueError`` if it looks like a URL or another system's path."""
    if "://" in path:
        raise ValueError(f"{_shown(path)} is neither a URL nor a path; write {EXAMPLE}")
    if os.name != "nt" and (re.match(r"[A-Za-z]:([\\/]|$)", path) or "\\" in path):
        raise ValueError(
            f"{path!r} looks like a path of Windows; on this system parts are separated by / (for "
            "a folder whose name really has such characters, pass FilesystemMailbox(path))"
        )
    return path


def parse_file_url(url: str) -> str:
    """The absolute path that a ``file://`` URL names."""
    parts = urlsplit(url)
    if parts.netloc not in ("", "localhost"):
        raise ValueError(
            f"{_shown(url)}: a file URL has three slashes and an absolute path, file:///folder; "
            "for a relative path, or one below ~, write the path alone"
        )
    if "?" in url or "#" in url:
        raise ValueError(f"{_shown(url)}: a file URL has no ? or #; write %3F and %23 in a path")
    path = _decoded(parts.path, url)
    if not path.strip("/"):
        raise ValueError(f"{_shown(url)} names no folder; write file:///folder")
    return path


def parse_s3_url(url: str) -> S3Location:
    """Split an ``s3://`` URL into its bucket, prefix and options."""
    if re.search(r"[?&;]SSECustomerKey(?!\w)", url):  # also where it would be a part of the prefix
        raise ValueError(
            "SSECustomerKey is a secret and does not belong in a URL: pass it in S3Mailbox's "
            f"parameters, or for a command put its base64 text into {KEY_VARIABLE}"
        )
    parts = urlsplit(url)
    if "#" in url:
        raise ValueError(f"{_shown(url)}: # begins a fragment, which has no meaning; write %23")
    if "@" in parts.netloc:
        raise ValueError(NO_CREDENTIALS)
    if found := CREDENTIAL.search(parts.netloc + parts.path):
        raise ValueError(f"{found[1]}: {NO_CREDENTIALS}. If it is a name, write & as %26, ; as %3B")
    bucket, path = parts.netloc, parts.path
    if re.fullmatch(r"arn:[\w:-]+:accesspoint", bucket):
        name, _, path = path.removeprefix("/").partition("/")
        bucket = f"{bucket}/{name}"
    elif ":" in bucket or OTHERS.match(bucket) or re.fullmatch(r"\d+(\.\d+){3}", bucket):
        raise ValueError(
            f"{_shown(url)}: the first part is the name of a bucket; a server is named by the "
            "query: s3://bucket/prefix?endpoint=http://host:port"
        )
    if not bucket:
        raise ValueError(f"{_shown(url)} names no bucket; write s3://bucket/prefix")
    if not re.fullmatch(r"[A-Za-z0-9._-]{1,255}|arn:[A-Za-z0-9:/-]{1,255}", bucket):
        raise ValueError(f"{_shown(url)}: {_shown(bucket)} cannot be the name of a bucket")
    prefix, options = _s3_prefix(bucket, path, url), _s3_options(parts.query, url)
    parameters = {name: options.pop(name) for name in URL_PARAMETERS if name in options}
    renamed = {"endpoint": "endpoint_url", "checksums": "request_checksums"}
    arguments = {renamed.get(name, name): value for name, value in options.items()}
    return S3Location(bucket, prefix, parameters=parameters, **arguments)


def _s3_prefix(bucket: str, path: str, url: str) -> str:
    prefix = _decoded(path, url).removeprefix("/").removesuffix("/")
    if not prefix:
        raise ValueError(
            f"{_shown(url)} has no prefix; each run needs its own: "
            f"s3://{bucket}/runs/example{'?...' * ('?' in url)}"
        )
    try:
        return check_key(prefix)
    except ValueError as error:
        why = OPTION_ADVICE if re.search(OPTION, prefix) else error
        raise ValueError(f"{_shown(url)}: the prefix is not usable: {why}") from None


def _s3_options(query: str, url: str) -> dict[str, Any]:
    options: dict[str, str] = {}
    for piece in query.split("&") if query else ():
        name, equals, value = piece.partition("=")
        name, value = _decoded(name, url), _decoded(value, url, slashes=True)
        if name not in S3_OPTIONS:
            raise ValueError(f"unknown option {name!r} in the URL{did_you_mean(name, S3_OPTIONS)}")
        if name in options:
            raise ValueError(f"the option {name} is given twice in {_shown(url)}")
        if not equals or not value:
            raise ValueError(f"the option {name} has no value in {_shown(url)}")
        options[name] = _checked_option(name, value)
    return options


def _checked_option(name: str, value: str) -> str:
    if name != "endpoint" and _masked(value) != value:  # an endpoint's error hides its query
        raise ValueError(f"{name} is {_shown(value)}; {NO_CREDENTIALS}")
    if name in CHOICES and value not in CHOICES[name]:
        raise ValueError(f"{name} must be {' or '.join(CHOICES[name])}, not {value!r}")
    if name == "endpoint":
        check_endpoint(value, "endpoint")
    if name == "region" and not re.fullmatch(r"[A-Za-z0-9-]+", value):
        raise ValueError(f"region must be a name like eu-central-1 or auto, not {value!r}")
    return value


def _decoded(text: str, url: str, *, slashes: bool = False) -> str:
    """Decode the percent-encoding of ``text``. Raise ``ValueError`` if it is invalid."""
    if re.search(r"%(?![0-9A-Fa-f]{2})", text):
        raise ValueError(f"{_shown(url)}: % begins a code of two hex digits; write % as %25")
    if not slashes and re.search(r"%2[fF]|%00", text):
        raise ValueError(f"{_shown(url)}: an encoded slash or NUL cannot be part of a name")
    try:
        # In an ASCII locale, Python keeps non-ASCII bytes of the command line as surrogates.
        return unquote_to_bytes(text.encode(errors="surrogateescape")).decode()
    except UnicodeError:
        raise ValueError(
            f"{_shown(url)}: its plain or percent-encoded bytes are not UTF-8"
        ) from None


def _shown(url: str) -> str:
    """``url`` for an error message: shortened, and without credentials."""
    shown = _masked(re.sub(r"(?s)//([^/]*|[^/]*:.*)@", "//...@", url))
    return repr(shown if len(shown) <= 120 else f"{shown[:120]}...")


def _masked(text: str) -> str:
    """``text`` without the values of options that may be secrets."""
    return re.sub(rf"(?i)({HIDDEN_OPTION})[^&]+", r"\1...", text)
