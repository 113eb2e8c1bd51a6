"""Tells which run a mailbox holds, without joining it."""

from pathlib import Path

from gradientmail.exchange.exchange import Exchange
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.blocking import Store
from gradientmail.session.arguments import reopened, store_at


def run_id_in(mailbox: Mailbox | str | Path) -> str | None:
    """The ``run_id`` of the manifest, or None without one. It waits as a session does."""
    store = Store(reopened(store_at(mailbox)), "gradientmail-manifest")
    try:
        exchange = Exchange(store.mailbox)
        manifest = store.call(exchange.manifest())
    finally:
        store.stop()
    return None if manifest is None else manifest.run_id
