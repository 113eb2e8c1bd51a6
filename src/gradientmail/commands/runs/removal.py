"""Removes what a run has written, in an order that may be interrupted at any point."""

import asyncio
import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import batched
from pathlib import Path

from gradientmail.core.exchange import layout
from gradientmail.errors import GradientMailError, ProtocolError
from gradientmail.features.queues.keys import BARRIERS, QUEUE, QUEUE_DONE, UNITS
from gradientmail.features.sharding.keys import SEEDS, parse_seed_key
from gradientmail.mailbox.base import RESERVED, Mailbox, get_at_most
from gradientmail.mailbox.filesystem.cautions import RUN_FOLDERS
from gradientmail.mailbox.filesystem.staging import NO_LINKS, OWN_NAME
from gradientmail.mailbox.ssh.store import SshMailbox
from gradientmail.mailbox.urls import path_of
from gradientmail.mailbox.wrapped import WrappedMailbox
from gradientmail.node.run_keys import FOLDERS, is_run_key
from gradientmail.verification.reading import read_concurrently

BATCH = 1000
"""Keys in one call of ``delete``. A call that fails is repeated whole."""
CONTENTS = {
    QUEUE_DONE: re.compile(rb"-?[0-9]*"),
    QUEUE: re.compile(rb"[a-z0-9-]*"),
    UNITS: re.compile(rb"[a-z0-9-]+"),
    SEEDS: re.compile(rb""),
    BARRIERS: re.compile(rb""),
}
"""In these folders, a user's file may be named like a run's object, so its content must match too.
The first prefix that fits a key applies."""
LONGEST_CONTENT = 64
LEAST_DRAWN_SEED = 2**17
"""A node's seed has 31 random bits. A smaller number is taken for a seed that a person chose."""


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
    # Objects with free names come first, since other objects prove that they are the run's.
    rest.sort(key=lambda key: (key.startswith(layout.BLOBS_INIT), not _is_freely_named(key), key))
    deleted = 0
    for batch in batched(rest, BATCH):
        await mailbox.delete(batch)
        deleted += len(batch)
        on_progress(deleted, len(rest))
    await mailbox.delete([first_round])


def _is_freely_named(key: str) -> bool:
    return key.startswith(tuple(CONTENTS))


async def _written_keys(mailbox: Mailbox) -> list[str]:
    """The keys of the run's objects, without the manifest's."""
    named = [key for folder in FOLDERS for key in await mailbox.list(folder)]
    named = list(filter(is_run_key, named))
    keys = [key for key in named if not _is_freely_named(key)]
    reads = read_concurrently(filter(_is_freely_named, named), partial(_fitting_content, mailbox))
    contents = {key: content async for key, content in reads if content is not None}
    for key, content in contents.items():
        # An empty file proves nothing, so it must name a drawn seed, or a unit that was claimed.
        # The node that a seed's key names may have left no other trace in the run.
        if claim := parse_seed_key(key):
            seed, _ = claim
            is_written = seed >= LEAST_DRAWN_SEED
        elif key.startswith(QUEUE_DONE) and not content:
            is_written = UNITS + key.removeprefix(QUEUE_DONE) in contents
        else:
            is_written = True
        if is_written:
            keys.append(key)
    return keys


async def _fitting_content(mailbox: Mailbox, key: str) -> bytes | None:
    """The content of a freely named object; None if no run writes such content there."""
    try:
        content = bytes(await get_at_most(mailbox, key, LONGEST_CONTENT) or b"")
    except ProtocolError:  # it is larger
        return None
    pattern = next(pattern for prefix, pattern in CONTENTS.items() if key.startswith(prefix))
    return content if pattern.fullmatch(content) else None


async def remove_folders(mailbox: Mailbox, url: str) -> None:
    """Remove a deleted run's unfinished writes, and those of its folders that are empty."""
    own = sorted({*RUN_FOLDERS, *FOLDERS}, key=len, reverse=True)
    deepest_first = [*own, f"{RESERVED}/{NO_LINKS}", RESERVED, ""]
    store = mailbox.inner if isinstance(mailbox, WrappedMailbox) else mailbox
    if isinstance(store, SshMailbox):
        await store.remove_folders(deepest_first)
    elif root := path_of(url):
        await asyncio.to_thread(_remove_local_folders, Path(root), deepest_first)


def _remove_local_folders(root: Path, names: list[str]) -> None:
    for path in (root / RESERVED).glob("*"):
        if OWN_NAME.fullmatch(path.name):
            with suppress(OSError):
                path.unlink()
    for name in names:
        with suppress(OSError):
            (root / name).rmdir()
