"""``StoreDescription``: what a store says about itself, beyond the four operations of a mailbox."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Literal

from gradientmail.mailbox.base import Caution
from gradientmail.mailbox.quota import Quota

PRIVATE_DOMAINS = (".localhost", ".local", ".internal", ".home.arpa")


def _no_host() -> str:
    return ""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreDescription:
    """What kind of store a mailbox uses and where it is, as its ``describe_store`` method reports.

    A store without that optional method counts as a server on the internet, with billed traffic.
    """

    kind: Literal["memory", "folder", "server"] = "server"
    folder: str = ""
    """The absolute path of a folder."""
    find_host: Callable[[], str] = _no_host
    """Returns a server's host name, if it is known. Call it only once the store has answered."""
    cloud: Literal["", "Google", "Azure"] = ""
    """The provider, if the store's address names it."""
    soft_delete: Callable[[str], Caution] | None = None
    """If the store may bill for deleted objects, returns that warning for a cost in words."""
    find_quota: Callable[[bool], Quota | None] = lambda _is_read: None
    """Returns the newest known quota for reads of objects (True), or for other requests (False)."""
    check_new_run: Callable[[], None] | None = None
    """Raises ``MailboxRefused`` if no run may be created here. It blocks while it finds out."""

    @property
    def is_local(self) -> bool:
        """Whether the store is a folder or memory, where requests are quick and free."""
        return self.kind != "server"

    def is_private(self) -> bool:
        """Whether a server that has answered is outside the internet. It makes no DNS query."""
        host = self.find_host()
        if not host:
            return False
        try:
            return not ip_address(host).is_global
        except ValueError:
            return "." not in host or host.endswith(PRIVATE_DOMAINS)

    def provider(self) -> str:
        """Return ``AWS``, ``Google`` or ``Azure`` for a store that has answered, or else ``""``."""
        host = self.find_host()
        return "AWS" if host.startswith("s3") and ".amazonaws.com" in host else self.cloud


async def check_new_run(store: object) -> None:
    """Raise ``MailboxRefused`` if no run may be created in ``store``, as in a public bucket."""
    if check := description_of(store).check_new_run:
        await asyncio.to_thread(check)


def description_of(store: object) -> StoreDescription:
    """Return what ``store`` says about itself, or the default for a store that says nothing."""
    describe = getattr(store, "describe_store", None)
    description = describe() if describe is not None else None
    return description if isinstance(description, StoreDescription) else StoreDescription()
