"""Opens a mailbox by its URL.

    s3://bucket/prefix?endpoint=https://…&region=…&checksums=…&addressing=…&RequestPayer=…
    hf://buckets/user/bucket/prefix?public=true
    gs://bucket/prefix?endpoint=https://…
    az://container/prefix?account=…&endpoint=https://…
    abfss://container@account.dfs.core.windows.net/prefix
    ssh://user@host:port/absolute/path      or ssh://host/~/path, below the home folder
    file:///absolute/path      or a folder's plain path, absolute or relative
    memory://name              one store per process and name

Parsing is strict, because a mailbox opened in the wrong place starts a new, empty run. No error
repeats the URL, which may hold a secret.
"""

import os
import re
from collections.abc import Sequence
from random import Random
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote_to_bytes

from gradientmail.mailbox.base import Mailbox, check_key
from gradientmail.mailbox.filesystem.store import FilesystemMailbox
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.mailbox.redacting import KEY_VARIABLE
from gradientmail.mailbox.retrying import RetryingMailbox
from gradientmail.utils.checks import with_home
from gradientmail.utils.clock import MonotonicClock
from gradientmail.utils.fork_safety import lock_over_forks

if TYPE_CHECKING:  # a store that needs a server is imported with its first address
    from gradientmail.mailbox.cloud.bucket import Address
    from gradientmail.mailbox.s3.store import S3Mailbox
    from gradientmail.mailbox.ssh.address import SshAddress

FORMS = (
    "write s3://bucket/prefix?endpoint=https://host&region=name, gs://bucket/prefix, "
    "az://container/prefix?account=name, hf://buckets/user/bucket/prefix, ssh://user@host/path, "
    "file:///folder, memory://name or the path of a folder"
)
SCHEME = re.compile(r"([a-z][a-z0-9+.-]+):/|(s3|ssh|file|memory):", re.IGNORECASE)
S3_URL = re.compile(
    r"s3://(?P<bucket>[\w.-]+|arn:[\w:-]+:accesspoint/[\w-]+)/(?P<prefix>[^?#]+?)/?"
    r"(\?(?P<query>[^#]*))?",
    re.IGNORECASE | re.ASCII,
)
S3_OPTIONS = {
    "endpoint": "endpoint_url",
    "region": "region",
    "checksums": "request_checksums",
    "addressing": "addressing",
}
"""The arguments of ``S3Mailbox``, by their names in a URL."""
S3_SCHEMES = ("s3", "hf")
HF_URL = re.compile(
    r"(?i:hf)://buckets/(?P<namespace>\w[\w.-]*)/(?P<bucket>\w[\w.-]*)/(?P<prefix>[^?#]+?)/?"
    r"(?P<public>\?public=true)?",
    re.ASCII,
)
CLOUD_OPTIONS = {
    "gs": ("endpoint",),
    "az": ("account", "endpoint"),
    "abfss": ("account", "endpoint"),
}
"""The options of the URLs that ``CloudMailbox`` serves, by their schemes."""
CLOUD_URL = re.compile(
    r"\w+://(?P<bucket>[\w.-]+)(@(?P<account>\w+)\.dfs\.core\.windows\.net)?/(?P<prefix>[^?#]+?)/?"
    r"(\?(?P<query>[^#]*))?",
    re.ASCII,
)
SSH_URL = re.compile(
    r"ssh://((?P<user>\w[\w.@-]*)@)?(?P<host>\w[\w.-]*|\[[\da-f:.]+\])(:(?P<port>\d{1,5}))?"
    r"/(?P<home>~/)?(?P<path>[^~?#][^?#]*?)/?"
    r"(\?connections=(?P<connections>[1-9]\d?))?",
    re.IGNORECASE | re.ASCII,
)
"""No user or host can pass for an option of ssh, or mean something to a shell."""
CREDENTIALS = re.compile(
    r"(?<!^abfss)://[^/]*@|[?&;](aws|x-amz)?[_-]?(SSECustomerKey|(secret|access|secret_access)_?key(_?id)?"
    r"|(session|security)[_-]?token|credential|signature|secret|password)=",
    re.IGNORECASE,
)
NOT_LOCAL = re.compile(
    r"[\w.-]+@[\w.-]+:(?!\d\d)|(localhost|\d+(\.\d+){3}):(\d+/|/)|(r2|b2|gcs|minio|remote):\w"
    r"|[\w.-]+\.(amazonaws|googleapis|r2\.cloudflarestorage)\.com/|\$\{?[A-Z_][A-Z\d_]*\}?(/|$)"
)
"""Matches the start of a relative path that is a server's address or an unexpanded variable."""
RANGES_AT_ONCE = 6
"""A command downloads this many byte ranges at a time. A session's default is the same."""

_memory_mailboxes: dict[str, MemoryMailbox] = {}
_memory_mailboxes_lock = lock_over_forks()


def open_mailbox(url: str | os.PathLike[str], *, create: bool = True) -> Mailbox:
    """Open a folder, or a URL: ``ssh://``, ``s3://``, ``hf://``, ``gs://``, ``az://``, ``memory://``.

    A plain path may be relative to the current directory, or begin with ``~`` for the home
    folder. Percent-encoding is decoded only in URLs. ``create=False`` is for
    readers: a missing local folder is then a ``FileNotFoundError``.

    ``ssh://user@host:port/path`` is a folder that the program ``ssh`` reaches without asking. User
    and port may be left out. The path is absolute, or begins with ``/~/`` for the home folder.
    ``?connections=N`` limits the connections in each direction, which are 8 at most by default.

    An ``s3://`` URL takes these options of ``S3Mailbox``. Credentials come from boto3, never from
    the URL.

    * ``endpoint``: an ``http://`` or ``https://`` address
    * ``region``
    * ``checksums``: ``when_supported`` or ``when_required``
    * ``addressing``: ``auto``, ``path`` or ``virtual``
    * any entry of ``parameters`` except ``SSECustomerKey``, such as ``RequestPayer=requester``

    ``hf://buckets/user/bucket/prefix`` is a bucket of Hugging Face, through its S3 gateway. A new
    run in a public bucket is refused, unless the URL ends with ``?public=true``.

    ``gs://``, ``az://`` and ``abfss://`` open a ``CloudMailbox``, and take ``endpoint``. Azure's
    ``account`` may also come from ``AZURE_STORAGE_ACCOUNT_NAME`` or a connection string.

    Raises ``ValueError`` for a malformed URL, ``TypeError`` for anything but a string or a path,
    and whatever the store's constructor raises.
    """
    if isinstance(url, os.PathLike):
        path = os.fspath(url)
        if isinstance(path, str):
            return FilesystemMailbox(_local(path), create=create)
    if not isinstance(url, str):
        raise TypeError(f"the URL of a mailbox must be a str or a path, not {type(url).__name__}")
    folder = path_of(url)
    if folder is not None:
        return FilesystemMailbox(folder, create=create)
    if _scheme(url) in CLOUD_OPTIONS:
        return _open_cloud(url)
    if _scheme(url) in S3_SCHEMES:
        return _open_s3(url)
    if _scheme(url) == "ssh":
        return _open_ssh(url, create=create)
    return _memory(url)


def open_to_read(url: str, *, at_once: int, customer_key: str = "") -> Mailbox:
    """Open the store at ``url`` for reading, with up to ``at_once`` requests at a time.

    Since a user is waiting, the returned mailbox gives up if no call succeeds for a few seconds.
    It may also write a stop request, which needs no create-once.
    """
    if _scheme(url) in CLOUD_OPTIONS:
        return with_few_retries(_open_cloud(url, max_concurrency=at_once))
    if _scheme(url) not in S3_SCHEMES:
        return with_few_retries(open_mailbox(url, create=False))
    store = _open_s3(url, customer_key, max_concurrency=at_once, allow_overwrites=True)
    store.limit_ranges(RANGES_AT_ONCE)
    return with_few_retries(store)


def with_few_retries(store: Mailbox) -> Mailbox:
    """Wrap ``store`` for a command: it gives up if no call succeeds for a few seconds."""
    return RetryingMailbox(store, clock=MonotonicClock(), random=Random(), retries=3)


def open_with_key(url: str, customer_key: str, *, create: bool = True, **options: Any) -> Mailbox:
    """Like ``open_mailbox``, but pass ``options`` and any ``customer_key`` to an S3 store."""
    if _scheme(url) not in S3_SCHEMES:
        return open_mailbox(url, create=create)
    return _open_s3(url, customer_key, **options)


def _open_cloud(url: str, **options: Any) -> Mailbox:
    from gradientmail.mailbox.cloud.store import CloudMailbox

    return CloudMailbox(cloud_address(url), **options)


def _open_ssh(url: str, *, create: bool) -> Mailbox:
    from gradientmail.mailbox.ssh.pool import DEFAULT_LIMIT
    from gradientmail.mailbox.ssh.store import SshMailbox

    found = SSH_URL.fullmatch(url)
    connections = int(found["connections"]) if found and found["connections"] else DEFAULT_LIMIT
    return SshMailbox(ssh_address(url), create=create, connections=connections)


def _open_s3(url: str, customer_key: str = "", **options: Any) -> "S3Mailbox":
    """``options`` are arguments of ``S3Mailbox``, and replace those in the URL."""
    from gradientmail.mailbox.s3.hugging_face import GATEWAY, HuggingFaceMailbox
    from gradientmail.mailbox.s3.store import S3Mailbox

    if _scheme(url) == "hf":
        return HuggingFaceMailbox(**(_hf_arguments(url) | options))
    arguments = s3_arguments(url)
    server, _, namespace = arguments.get("endpoint_url", "").removesuffix("/").rpartition("/")
    if server == GATEWAY:  # however it is spelled, the bucket may be public
        place = {"bucket": arguments["bucket"], "prefix": arguments["prefix"]}
        return HuggingFaceMailbox(namespace, **(place | options))
    if customer_key:
        arguments["parameters"]["SSECustomerKey"] = customer_key
    return S3Mailbox(**(arguments | options))


def _hf_arguments(url: str) -> dict[str, Any]:
    """The arguments of ``HuggingFaceMailbox`` that an ``hf://`` URL stands for."""
    found = HF_URL.fullmatch(url)
    if found is None:
        raise ValueError(
            "write hf://buckets/user/bucket/prefix, with a separate prefix for each run. Only a "
            "bucket can hold a run, and the only option is ?public=true at the end"
        )
    prefix = check_key(_decoded(found["prefix"]))
    return found.groupdict() | {"prefix": prefix, "public": bool(found["public"])}


def is_on_a_disk(url: str) -> bool:
    """Whether ``url`` names a folder, here or on an ssh host, so that no cloud's prices apply."""
    return _scheme(url) in ("", "file", "ssh")


def path_of(url: str) -> str | None:
    """Return the path of the folder that ``url`` names, or None if the store is not a folder.

    Raises ``ValueError`` as ``open_mailbox`` does.
    """
    scheme = _scheme(url)
    if scheme == "file":
        found = re.fullmatch(r"(?i:file)://(?:localhost)?(/+[^/?#][^?#]*)", url)
        if found is None:
            raise ValueError("a file URL is file:///folder, with %3F for ? and %23 for #")
        return _decoded(found[1])
    if scheme:
        return None
    if os.name != "nt" and re.search(r"^[A-Za-z]:(/|$)|\\", url):
        raise ValueError("this is a Windows path; on this system, use / as the separator")
    return with_home(_local(url))


def s3_arguments(url: str) -> dict[str, Any]:
    """The arguments of ``S3Mailbox`` that an ``s3://`` URL stands for."""
    from gradientmail.mailbox.s3.arguments import PARAMETERS

    found = S3_URL.fullmatch(url)
    if found is None:
        raise ValueError(
            "an S3 URL is s3://bucket/prefix?endpoint=https://host&region=name, with a separate "
            "prefix for each run; write # as %23"
        )
    known = [*S3_OPTIONS, *(name for name in PARAMETERS if name != "SSECustomerKey")]
    prefix = check_key(_decoded(found["prefix"]))
    given = _options(found["query"], known)
    arguments = {S3_OPTIONS[name]: given[name] for name in S3_OPTIONS if name in given}
    parameters = {name: value for name, value in given.items() if name not in S3_OPTIONS}
    return {"bucket": found["bucket"], "prefix": prefix, "parameters": parameters, **arguments}


def cloud_address(url: str) -> "Address":
    """The place that a ``gs://``, ``az://`` or ``abfss://`` URL stands for."""
    from gradientmail.mailbox.cloud.bucket import Address
    from gradientmail.mailbox.s3.arguments import check_place

    found = CLOUD_URL.fullmatch(url)
    if found is None:
        raise ValueError(
            "write gs://bucket/prefix, az://container/prefix?account=name or "
            "abfss://container@account.dfs.core.windows.net/prefix, with a separate prefix for "
            "each run; write # as %23"
        )
    scheme = _scheme(url)
    prefix = check_key(_decoded(found["prefix"]))
    given = _options(found["query"], CLOUD_OPTIONS[scheme])
    if found["account"]:
        given.setdefault("account", found["account"])
        if given["account"] != found["account"]:
            raise ValueError("the URL names two accounts")
    check_place(found["bucket"], prefix, given.get("endpoint"), region=None)
    return Address("gs" if scheme == "gs" else "az", found["bucket"], prefix, **given)


def ssh_address(url: str) -> "SshAddress":
    """The place that an ``ssh://`` URL stands for."""
    from gradientmail.mailbox.ssh.address import SshAddress

    found = SSH_URL.fullmatch(url)
    if found is None or not 0 < int(found["port"] or 22) < 2**16:
        raise ValueError(
            "write ssh://user@host:port/absolute/path or ssh://user@host:port/~/path, with a "
            "separate folder for each run. Its only option is ?connections=N, from 1 to 99. It "
            "takes no password: ssh uses your keys and ~/.ssh/config"
        )
    path = check_key(_decoded(found["path"]))
    return SshAddress(
        host=found["host"].strip("[]"),
        path=path if found["home"] else f"/{path}",
        user=found["user"] or "",
        port=int(found["port"]) if found["port"] else None,
    )


def _options(query: str | None, known: Sequence[str]) -> dict[str, str]:
    """The decoded values in a URL's query, by their names."""
    given: dict[str, str] = {}
    for piece in query.split("&") if query else ():
        name, _, value = piece.partition("=")
        if name not in known:
            raise ValueError(f"the URL has an unknown option; there are {', '.join(known)}")
        if not value or name in given:
            raise ValueError(f"the option {name} needs exactly one value in the URL")
        given[name] = _decoded(value, slashes=True)
    return given


def _scheme(url: str) -> str:
    """The scheme in lower case, if this module knows it; empty for a plain path."""
    if not url or url != url.strip() or re.search(r"[\x00-\x1f\x7f]", url):
        raise ValueError(
            "the URL of a mailbox is empty, or has leading or trailing spaces, or contains "
            "control characters"
        )
    if re.search(r"(^|;)(AccountKey|SharedAccessSignature)=", url):
        raise ValueError(
            "credentials do not belong in an address: put this one into "
            "AZURE_STORAGE_CONNECTION_STRING, and write az://container/prefix"
        )
    found = SCHEME.match(url)
    if found is None and "://" not in url:
        return ""
    scheme = (found[1] or found[2]).lower() if found else ""
    if scheme not in ("file", "ssh") and CREDENTIALS.search(url):
        raise ValueError(
            "credentials do not belong in a URL: the store's client finds them itself, and "
            "SSECustomerKey goes into S3Mailbox's parameters or, for a command, into "
            f"{KEY_VARIABLE}"
        )
    if scheme not in ("ssh", "file", "memory", *S3_SCHEMES, *CLOUD_OPTIONS):
        raise ValueError(f"{scheme}:// is not a supported kind of mailbox; {FORMS}")
    return scheme


def _local(path: str) -> str:
    """Return ``path``, unless it is a remote address that would become a new local folder."""
    if path.startswith("arn:") and not os.path.lexists(path):
        raise ValueError(
            "this is an ARN; write s3://bucket/prefix, or s3://ACCESS-POINT-ARN/prefix"
        )
    if NOT_LOCAL.match(path) and not os.path.lexists(path):
        raise ValueError(
            "this path looks like a remote address or an unexpanded variable, but would create a "
            "local folder that only this machine sees. Expand variables, or write "
            "ssh://user@host/path or s3://bucket/prefix?endpoint=https://host. For a local folder "
            "of this name, put ./ before it"
        )
    return path


def _memory(url: str) -> MemoryMailbox:
    found = re.fullmatch(r"(?i:memory)://([A-Za-z0-9][A-Za-z0-9._-]*)", url)
    if found is None:
        raise ValueError("write memory:// and a name of letters, digits and . _ -")
    with _memory_mailboxes_lock:
        return _memory_mailboxes.setdefault(found[1], MemoryMailbox())


def _decoded(text: str, *, slashes: bool = False) -> str:
    """Decode the percent-encoding of ``text``. Raise ``ValueError`` if it is invalid."""
    has_forbidden_slash = not slashes and "%2f" in text.lower()
    if has_forbidden_slash or re.search(r"%(?![0-9A-Fa-f]{2})|%00", text):
        raise ValueError("in a URL, write % as %25; a name cannot hold an encoded slash or NUL")
    try:
        # In an ASCII locale, Python keeps non-ASCII bytes of the command line as surrogates.
        return unquote_to_bytes(text.encode(errors="surrogateescape")).decode()
    except UnicodeError:
        raise ValueError("the plain or percent-encoded bytes of the URL are not UTF-8") from None
