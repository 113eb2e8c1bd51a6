"""Recognizes a user's own server, whose traffic nobody bills, by its address."""

from ipaddress import ip_address
from urllib.parse import urlsplit

from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.cloud.store import address_of
from gradientmail.mailbox.s3.store import endpoint_of
from gradientmail.mailbox.ssh.program import host_name
from gradientmail.mailbox.ssh.store import SshMailbox

PRIVATE_DOMAINS = (".localhost", ".local", ".internal", ".home.arpa")


def is_private(store: Mailbox) -> bool:
    """Whether a store that has answered is outside the internet. It makes no DNS query."""
    host = _host_of(store)
    if not host:
        return False
    try:
        return not ip_address(host).is_global
    except ValueError:
        return "." not in host or host.endswith(PRIVATE_DOMAINS)


def _host_of(store: Mailbox) -> str | None:
    if isinstance(store, SshMailbox):
        return host_name(store.address)
    address = address_of(store)
    endpoint = address.endpoint if address else endpoint_of(store)
    return urlsplit(endpoint or "").hostname
