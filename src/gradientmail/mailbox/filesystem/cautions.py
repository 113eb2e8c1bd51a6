"""Warns of folders that cannot guarantee that a file is created only once, or are not writable."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

from gradientmail.mailbox.base import Caution
from gradientmail.mailbox.filesystem.os_errors import SHARE_RUN
from gradientmail.utils.mounts import mount_of

RUN_FOLDERS = (
    "rounds",
    "snapshots",
    "claims",
    "leases",
    "blobs",
    "blobs/rounds",
    "blobs/snapshots",
)
"""The folders that every round writes into."""

SYNC_PROGRAMS = {
    ".stfolder": "Syncthing",
    ".dropbox.cache": "Dropbox",
    ".849C9593-D756-4E56-8D6E-42412F2A707B": "OneDrive",
    ".tmp.drivedownload": "Google Drive",
    "com~apple~CloudDocs": "iCloud",
}
"""Programs that synchronize folders, by the name that each leaves at the top of such a folder."""

CLOUD_MOUNTS = re.compile(
    r"s3fs|rclone|gcsfuse|goofys|geesefs|mountpoint-s3|blobfuse2?|seaweedfs|drive(fs)?"
)
"""Matches the FUSE programs that mount object stores and cloud drives. Colab's is ``drive``."""


def cloud_mount(path: str) -> str | None:
    """The program that mounts ``path`` from a bucket or a cloud drive; None if none is known."""
    kind, source = mount_of(Path(path))
    program = source if kind == "fuse" else kind.removeprefix("fuse.")
    return program if CLOUD_MOUNTS.fullmatch(program) else None


def synchronized_cautions(folder: str) -> Iterator[Caution]:
    """A warning if a program copies ``folder`` between machines, or mounts it from a cloud."""
    real = Path(folder).resolve()
    sync_programs = (
        program
        for above in (real, *real.parents)
        for mark, program in SYNC_PROGRAMS.items()
        if os.path.lexists(above / mark)
    )
    program = cloud_mount(folder) or next(sync_programs, None)
    if program:
        yield Caution(
            "synchronized",
            f"{program} copies this folder's files elsewhere: an object may be created twice or "
            "arrive late, and work is then lost",
            "open a bucket directly (s3://bucket/prefix), or use a folder on a local disk, NFS or "
            "SMB that is not synchronized",
        )


def unwritable_cautions(root: str) -> Iterator[Caution]:
    """A fault if nodes of this user cannot write into one of the run's folders."""
    for name in RUN_FOLDERS:
        path = os.path.join(root, name)
        if not os.path.isdir(path):
            continue
        if os.path.islink(path) or os.path.ismount(path):
            detail = f"{path} is a symbolic link or a mount, so nodes cannot write into it"
            advice = "keep all folders of the run in one place; its root may be a link or a mount"
            yield Caution("folders", detail, advice, blocks_run=True)
            return
        if not os.access(path, os.R_OK | os.W_OK | os.X_OK, effective_ids=True):
            detail = f"this user cannot write into {path}, so its nodes cannot take part in the run"
            yield Caution("permissions", detail, SHARE_RUN, blocks_run=True)
            return
