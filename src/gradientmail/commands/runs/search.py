"""Finds the runs below a folder or a prefix, without listing their rounds."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from gradientmail.commands.runs.summary import Summary, holds_run, read_summary
from gradientmail.core.exchange import layout
from gradientmail.errors import MailboxRefused
from gradientmail.mailbox.base import Mailbox, is_key
from gradientmail.mailbox.browsing import Subfolder, folder_lister
from gradientmail.node.records import ExtendedExchange
from gradientmail.node.run_keys import FOLDERS
from gradientmail.verification.reading import read_concurrently

SIGNS = {layout.BLOBS, layout.CLAIMS, layout.ROUNDS}
"""A folder that has none of these holds no run."""


@dataclass(slots=True)
class Found:
    """The runs that a search found, by the relative path of their folder (empty for the top)."""

    runs: dict[str, Summary] = field(default_factory=dict)
    refused: dict[str, Exception] = field(default_factory=dict)
    """The folders that could not be read, with the reason."""


async def find_runs(mailbox: Mailbox, now: float, on_progress: Callable[[int], None]) -> Found:
    """Search all folders but hidden ones and those that a run has made.

    ``on_progress`` gets the number of folders that were searched. Raises if the top is unreadable.
    """
    folders_in = await folder_lister(mailbox)
    found = Found()

    async def search(prefix: str) -> Sequence[str]:
        """Note the run in this folder, if any. Return the folders that are searched next."""
        names = {f"{name}/" for name in await folders_in(prefix) if is_key(name)}
        exchange = ExtendedExchange(Subfolder(mailbox, prefix))
        if names & SIGNS and await holds_run(exchange):
            found.runs[prefix[:-1]] = await read_summary(exchange, now)
            names -= set(FOLDERS)
        return [prefix + name for name in names if not name.startswith(".")]

    async def search_if_readable(prefix: str) -> Sequence[str]:
        try:
            return await search(prefix)
        except (PermissionError, MailboxRefused, ValueError) as error:
            found.refused[prefix[:-1]] = error
            return ()

    level = await search("")
    searched = 1
    while level:
        deeper: list[str] = []
        async for _, below in read_concurrently(level, search_if_readable):
            deeper += below
            searched += 1
            on_progress(searched)
        level = deeper
    return found
