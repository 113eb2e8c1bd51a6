"""Detects synchronized folders and cloud mounts, where create-once fails."""

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from gradientmail.mailbox.base import Caution
from gradientmail.runtime.mounts import mount_of

MARKS = {
    ".stfolder": "Syncthing",
    ".dropbox": "Dropbox",
    ".dropbox.cache": "Dropbox",
    ".849C9593-D756-4E56-8D6E-42412F2A707B": "OneDrive",
    ".nextcloudsync.log": "Nextcloud",
    ".owncloudsync.log": "ownCloud",
    ".sync_journal.db": "ownCloud or OpenCloud",
    ".sync/ID": "Resilio",
    ".SynologyWorkingDirectory": "Synology Drive",
    ".tmp.drivedownload": "Google Drive",
}
"""Maps a marker's name to the program that leaves it at the top of each folder it synchronizes."""
JOURNAL = re.compile(r"\._?sync_[0-9a-f]+\.db")
"""Matches the name of Nextcloud's and ownCloud's journal. Their logs in ``MARKS`` may be absent."""
MOST_ENTRIES = 10_000
"""The search for the journal reads at most this many entries of a folder."""

PLACES = {
    r"/Library/Mobile Documents(/|$)": "iCloud",
    r"/iCloud ?Drive(/|$)": "iCloud",
    r"/Library/CloudStorage/([A-Za-z]+)": "",
    r"/(OneDrive)( - [^/]+)?(/|$)": "",
    r"/(Dropbox)( \([^/]+\))?(/|$)": "",
    r"/(Nextcloud|ownCloud|Seafile)(/|$)": "",
    r"/(My ?Drive|Shared ?drives|Google Drive)(/|$)": "Google Drive",
    r"/(Meine Ablage|Mon Drive|Mi unidad|Meu Drive|Il mio Drive)(/|$)": "Google Drive",
}
"""Maps a path pattern to the program that synchronizes such folders. If the program's name is
empty, the pattern's first group holds it."""

CLOUD_MOUNTS = re.compile(
    r"s3fs|rclone|gcsfuse|goofys|geesefs|tigrisfs|mountpoint-s3|blobfuse2?|ossfs2?|cosfs|obsfs"
    r"|seaweedfs|drive(fs)?|google-drive-ocamlfuse|onedriver|davfs2?"
)
"""Matches the FUSE programs that mount object stores and cloud drives. Colab's is ``drive``."""


def cloud_mount(folder: str) -> str | None:
    """The program that mounts ``folder`` from a bucket or a cloud drive; None if none is known."""
    kind, source = mount_of(Path(folder))
    program = source if kind == "fuse" else kind.removeprefix("fuse.")
    if program.startswith(("http://", "https://")):
        return "davfs"
    return program if CLOUD_MOUNTS.fullmatch(program) else None


def synchronized_by(folder: str) -> str | None:
    """The name of the program that synchronizes ``folder``; None if none is detected."""
    real = Path(folder).resolve()
    for place, program in PLACES.items():
        if found := re.search(place, folder) or re.search(place, str(real)):
            return program or found[1]
    for above in (real, *real.parents):
        for mark, program in MARKS.items():
            # .dropbox counts only as a file. A folder of that name holds the client's settings.
            is_there = os.path.isfile if mark == ".dropbox" else os.path.exists  # these never raise
            if is_there(above / mark):
                return program
    return "Nextcloud or ownCloud" if any(map(_holds_journal, (real, *real.parents))) else None


def _holds_journal(folder: Path) -> bool:
    """Whether ``folder`` has a ``JOURNAL``.

    Only folders that this user owns, or that lie below the user's home, are searched. Others, such
    as the top of a cluster's scratch disk, may be slow to list.
    """
    with suppress(OSError, RuntimeError):  # there may be no home
        if folder.stat().st_uid == os.geteuid() or Path.home().resolve() in folder.parents:
            with os.scandir(folder) as entries:
                return any(JOURNAL.fullmatch(one.name) for one in islice(entries, MOST_ENTRIES))
    return False


def synchronized_cautions(folder: str) -> Sequence[Caution]:
    """A warning if a program copies ``folder`` between machines, or mounts it from a cloud."""
    if program := cloud_mount(folder):  # first, since a mounted drive may look synchronized too
        detail = (
            f"{program} mounts this folder from a bucket or a cloud drive: the run may be lost, "
            "even with one machine, because files may never be uploaded or may be created twice"
        )
        advice = (
            "open a bucket directly (s3://bucket/prefix), or use a folder on a local disk, NFS or "
            "SMB"
        )
    elif program := synchronized_by(folder):
        detail = (
            f"{program} copies this folder between machines: nodes on several of them can create "
            "one object at the same time, rounds are committed twice, and work is lost"
        )
        advice = "use a bucket, a folder on a network mount, or one that is not synchronized"
    else:
        return ()
    return (Caution("synchronized", detail, advice),)
