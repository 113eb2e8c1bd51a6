"""Recognizes a user's own server, whose traffic nobody bills, by its address."""

from ipaddress import ip_address
from urllib.parse import urlsplit

from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.cloud.store import address_of
from gradientmail.mailbox.s3.store import endpoint_of

PRIVATE_DOMAINS = (".localhost", ".local", ".internal", ".home.arpa")


def is_private(store: Mailbox) -> bool:
    """Whether a store that has answered is outside the internet. No name is looked up."""
    address = address_of(store)
    endpoint = address.endpoint if address else endpoint_of(store)
    host = urlsplit(endpoint or "").hostname
    if not host:
        return False
    try:
        return not ip_address(host).is_global
    except ValueError:
        return "." not in host or host.endswith(PRIVATE_DOMAINS)
