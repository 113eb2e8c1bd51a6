"""Reads a run's records from its mailbox in a blocking call, without joining the run."""

from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from gradientmail.core.syncer.polling.commit_log import CommitLog
from gradientmail.features.job.ledger import JobLedger
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.blocking import BlockingMailbox
from gradientmail.node.arguments import reopened, store_at
from gradientmail.node.records import ExtendedExchange
from gradientmail.node.run import ExtendedRun


def read_run[T](
    mailbox: Mailbox | str | Path, read: Callable[[ExtendedExchange], Coroutine[Any, Any, T]]
) -> T:
    """Return what ``read`` finds in the run, without joining it."""
    store = BlockingMailbox(reopened(store_at(mailbox)), "gradientmail-manifest")
    try:
        return store.call(read(ExtendedExchange(store.mailbox)))
    finally:
        store.stop()


async def commit_log(exchange: ExtendedExchange, run: ExtendedRun) -> CommitLog:
    """Return the run's newest commits."""
    commits = CommitLog(exchange, len(run.fragments))
    await commits.find_end()
    return commits


def run_id_in(mailbox: Mailbox | str | Path) -> str | None:
    """Return the id of the run in ``mailbox``, or None if there is no run."""
    manifest = read_run(mailbox, ExtendedExchange.manifest)
    return None if manifest is None else manifest.run_id


def ledger_in(mailbox: Mailbox | str | Path) -> JobLedger | None:
    """Return what the run in ``mailbox`` holds, or None if there is no run."""

    async def read(exchange: ExtendedExchange) -> JobLedger | None:
        manifest = await exchange.manifest()
        if manifest is None:
            return None
        run = ExtendedRun(manifest)
        commits = await commit_log(exchange, run)
        return run.ledger(commits.history.values())

    return read_run(mailbox, read)
