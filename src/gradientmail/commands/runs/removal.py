"""Removes what a run has written, in an order that may be interrupted at any point."""

import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import batched
from pathlib import Path

from gradientmail.errors import GradientMailError, ProtocolError
from gradientmail.exchange import layout
from gradientmail.mailbox.base import RESERVED, Mailbox, get_at_most
from gradientmail.mailbox.filesystem.cautions import RUN_FOLDERS
from gradientmail.mailbox.filesystem.staging import NO_LINKS, OWN_NAME
from gradientmail.verification.reading import read_concurrently

BATCH = 1000
"""Keys in one call of ``delete``. A call that fails is repeated whole."""
FREELY_NAMED = (layout.UNITS, layout.SEEDS, layout.BARRIERS)
"""In these folders, a user's file may have a name like that of a run's object."""
NOTHING_OR_ID = re.compile(rb"[a-z0-9-]*")
"""Matches the content of a run's objects in those folders."""
LONGEST_ID = 64


async def remove_run(mailbox: Mailbox, on_progress: Callable[[int, int], None]) -> None:
    """Delete the objects of a run. No node may be running.

    Nodes of every version refuse a mailbox that has round 0 and no manifest. So the manifest goes
    first and round 0 last: in between, nobody joins the remains or builds a new run on them.
    ``on_progress`` gets the number of deleted objects, and their total.
    """
    keys = await _written_keys(mailbox)
    first_round = layout.round_key(0)
    if first_round not in keys:
        with suppress(GradientMailError, OSError):  # a full store must be able to lose a run
            await mailbox.put_if_absent(first_round, b"")
    await mailbox.delete([layout.MANIFEST])

    rest = [key for key in keys if key != first_round]
    # The initial payloads come last, since they identify the remains if round 0 could not be put.
    rest.sort(key=lambda key: key.startswith(layout.BLOBS_INIT))
    deleted = 0
    for batch in batched(rest, BATCH):
        await mailbox.delete(batch)
        deleted += len(batch)
        on_progress(deleted, len(rest))
    await mailbox.delete([first_round])


async def _written_keys(mailbox: Mailbox) -> list[str]:
    """The keys of the run's objects, without the manifest's."""
    keys: list[str] = []
    for folder in layout.FOLDERS:
        named = filter(layout.is_run_key, await mailbox.list(folder))
        if folder in FREELY_NAMED:
            checks = read_concurrently(named, partial(_holds_nothing_or_id, mailbox))
            keys += [key async for key, is_written in checks if is_written]
        else:
            keys += named
    return keys


async def _holds_nothing_or_id(mailbox: Mailbox, key: str) -> bool:
    try:
        content = await get_at_most(mailbox, key, LONGEST_ID)
    except ProtocolError:  # it is larger
        return False
    return NOTHING_OR_ID.fullmatch(bytes(content or b"")) is not None


def remove_folders(root: Path) -> None:
    """Remove a deleted run's unfinished writes, and those of its folders that are empty."""
    for path in (root / RESERVED).glob("*"):
        if OWN_NAME.fullmatch(path.name):
            with suppress(OSError):
                path.unlink()
    deepest_first = sorted({*RUN_FOLDERS, *layout.FOLDERS}, key=len, reverse=True)
    for name in (*deepest_first, f"{RESERVED}/{NO_LINKS}", RESERVED, ""):
        with suppress(OSError):
            (root / name).rmdir()
