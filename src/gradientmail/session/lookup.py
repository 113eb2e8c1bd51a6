"""Reads a run's records from its mailbox in a blocking call, without joining the run."""

from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from gradientmail.exchange.exchange import Exchange
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.blocking import BlockingMailbox
from gradientmail.node.arguments import reopened, store_at


def read_run[T](
    mailbox: Mailbox | str | Path, read: Callable[[Exchange], Coroutine[Any, Any, T]]
) -> T:
    """Return what ``read`` finds in the run, without joining it."""
    store = BlockingMailbox(reopened(store_at(mailbox)), "gradientmail-manifest")
    try:
        return store.call(read(Exchange(store.mailbox)))
    finally:
        store.stop()


def run_id_in(mailbox: Mailbox | str | Path) -> str | None:
    """Return the id of the run in ``mailbox``, or None if there is no run."""
    manifest = read_run(mailbox, Exchange.manifest)
    return None if manifest is None else manifest.run_id
