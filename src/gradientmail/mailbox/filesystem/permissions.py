"""Gives new folders the permissions of the mailbox's root, and finds folders that lack them.

A group may share a root with mode 2770. With the usual umask, other users' nodes could not write
into the folders that one user's node creates there.
"""

# Each system call and its errno matter here, which pathlib hides.
# ruff: noqa: PTH101, PTH102, PTH104, PTH106, PTH112, PTH116, PTH118, PTH120

import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress

from gradientmail.mailbox.base import Caution
from gradientmail.mailbox.filesystem.os_errors import SHARE_RUN

WRITTEN = ("rounds", "blobs")
"""Nodes write into these folders of a run. The first may hold millions of files."""
WRITTEN_BELOW = ("snapshots", "claims", "leases", "blobs/rounds", "blobs/snapshots")
"""Nodes write into these folders of a run, and into every folder below them."""


def make_root(root: str) -> None:
    """Make ``root`` and its missing parents. Inside a group's folder, open them to the group.

    A group's folder is setgid and group-writable. That excludes public ones such as ``/tmp``.
    """
    above, shared = os.path.dirname(root), stat.S_ISGID | stat.S_IWGRP
    if not os.path.isdir(above):
        make_root(above)
    with suppress(FileExistsError):
        os.mkdir(root)
        if os.stat(above).st_mode & shared == shared:
            with suppress(OSError):  # some mounts have fixed modes
                os.chmod(root, stat.S_IMODE(os.stat(root).st_mode) | os.stat(above).st_mode & 0o070)


def withheld(root: str, probe: str) -> int:
    """The permission bits that ``root`` has and a new folder, tried as ``probe``, lacks.

    Returns 0 if this user cannot write into the root itself.
    """
    try:
        os.mkdir(probe)
    except PermissionError:
        return 0
    try:
        return os.stat(root).st_mode & ~os.stat(probe).st_mode & 0o777
    finally:
        os.rmdir(probe)


def make_folder(folder: str, own: str, more: int) -> None:
    """Make ``folder`` with ``more`` permissions than usual; ``FileExistsError`` if it is there.

    It is prepared as ``own`` and then renamed, so that others never see the wrong permissions.
    """
    if not more:
        os.mkdir(folder)
        return
    os.mkdir(own)
    try:
        with suppress(OSError):  # some mounts have fixed modes
            os.chmod(own, stat.S_IMODE(os.stat(own).st_mode) | more)
        os.rename(own, folder)
    except OSError:
        if os.path.lexists(folder):
            raise FileExistsError(folder) from None
        raise
    finally:
        with suppress(OSError):
            os.rmdir(own)


def permission_cautions(root: str) -> Sequence[Caution]:
    """A caution if this user cannot write into a folder of the run in ``root``. Writes nothing."""
    closed = sorted(filter(_is_closed, _written_folders(root)), key=len)
    if not closed:
        return ()
    more = f" and {len(closed) - 1} more of the run's folders" if closed[1:] else ""
    detail = f"this user cannot write into {closed[0]}{more}, so its nodes cannot do their work"
    advice = (
        "give the whole run to this user (chown -R USER RUN), or share it with a group "
        f"({SHARE_RUN})"
    )
    return (Caution("permissions", detail, advice, blocks_run=True),)


def _written_folders(root: str) -> Iterator[str]:
    yield from (os.path.join(root, name) for name in (*WRITTEN, *WRITTEN_BELOW))
    for name in WRITTEN_BELOW:
        for above, folders, _ in os.walk(os.path.join(root, name)):
            folders[:] = [one for one in folders if one[0] not in ".@"]  # a trash, a NAS's index
            yield from (os.path.join(above, one) for one in folders)


def _is_closed(folder: str) -> bool:
    """Whether this user is locked out. It asks twice, since a live run remakes its folders."""
    effective = os.access in os.supports_effective_ids
    return all(
        not os.access(folder, os.R_OK | os.W_OK | os.X_OK, effective_ids=effective)
        and os.path.isdir(folder)
        for _ in range(2)
    )
