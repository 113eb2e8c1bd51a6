"""Lists and opens the subfolders of a folder or a bucket that may hold many runs."""

import os
import re
from collections import defaultdict
from collections.abc import Awaitable, Buffer, Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from urllib.parse import quote

from gradientmail.mailbox.base import Browsable, Mailbox
from gradientmail.mailbox.cloud.store import CloudMailbox
from gradientmail.mailbox.ssh.store import SshMailbox
from gradientmail.mailbox.urls import (
    cloud_address,
    open_to_read,
    open_with_key,
    path_of,
    ssh_address,
    with_few_retries,
)
from gradientmail.mailbox.wrapped import Call, WrappedMailbox

WHOLE_BUCKET = re.compile(
    r"((?P<cloud>gs|az|abfss)://|s3://|hf://buckets/[^/?]+/)[^/?]+/?(\?.*)?", re.IGNORECASE
)
"""Matches the URL of a bucket without a prefix, which no run may have."""

WHOLE_HOME = re.compile(r"ssh://[^/?]+/~/?", re.IGNORECASE)
"""Matches the URL of the home folder on an ssh host, which no run may have either."""

type FolderLister = Callable[[str], Awaitable[Sequence[str]]]
"""Answers as ``Browsable.folders`` does."""


class Subfolder:
    """The objects of ``mailbox`` below ``prefix``, as a mailbox that shares its connections."""

    def __init__(self, mailbox: Mailbox, prefix: str) -> None:
        """``prefix`` is empty, or ends in ``/``."""
        self._mailbox = mailbox
        self._prefix = prefix

    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        """Create ``key`` with ``data``. Return False if it exists."""
        return await self._mailbox.put_if_absent(self._prefix + key, data)

    async def get(self, key: str, /) -> Buffer | None:
        """Return the whole object, or None if it is missing."""
        return await self._mailbox.get(self._prefix + key)

    async def list(self, prefix: str, /, *, after: str = "") -> Sequence[str]:
        """The keys that start with ``prefix`` and are greater than ``after``."""
        keys = await self._mailbox.list(self._prefix + prefix, after=self._prefix + after)
        return [key.removeprefix(self._prefix) for key in keys]

    async def delete(self, keys: Iterable[str], /) -> None:
        """Remove any number of keys."""
        await self._mailbox.delete(self._prefix + key for key in keys)


def url_below(url: str, folder: str) -> str:
    """The address of ``folder``, a relative path, in the store at ``url``. It keeps the options."""
    if not folder:
        return url
    if path_of(url) == url:
        return os.path.join(url, folder)  # noqa: PTH118 - pathlib would drop a leading ./
    place, mark, options = url.partition("?")
    return f"{place.removesuffix('/')}/{quote(folder)}{mark}{options}"


def open_to_browse(url: str, *, at_once: int, customer_key: str = "") -> Mailbox:
    """Like ``open_to_read``, but ``url`` may also name a whole bucket, or a home folder."""
    if WHOLE_HOME.fullmatch(url):
        home = replace(ssh_address(url_below(url, "run")), path=".")
        return with_few_retries(SshMailbox(home, create=False))
    whole = WHOLE_BUCKET.fullmatch(url)
    if whole is None:
        return open_to_read(url, at_once=at_once, customer_key=customer_key)
    any_run = url_below(url, "run")
    store: Mailbox
    if whole["cloud"]:
        store = CloudMailbox(replace(cloud_address(any_run), prefix=""), max_concurrency=at_once)
    else:
        store = open_with_key(any_run, customer_key, prefix="", max_concurrency=at_once)
    return with_few_retries(store)


async def folder_lister(mailbox: Mailbox) -> FolderLister:
    """A function that names a store's folders. Unless it is ``Browsable``, it is listed whole."""
    if isinstance(mailbox, Browsable):
        return mailbox.folders
    if isinstance(mailbox, WrappedMailbox) and isinstance(store := mailbox.inner, Browsable):
        return lambda prefix: mailbox.around(
            Call("list", (prefix,)), partial(store.folders, prefix)
        )
    names = defaultdict[str, set[str]](set)
    for key in await mailbox.list(""):
        prefix = ""
        for name in key.split("/")[:-1]:
            names[prefix].add(name)
            prefix += f"{name}/"

    async def listed(prefix: str) -> Sequence[str]:
        return tuple(names[prefix])

    return listed
