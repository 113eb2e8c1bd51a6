"""Two ways to give a finished file its name, without ever replacing an existing file.

``link_once`` uses a hard link, which Unix file systems and NFS support. ``rename_once`` is for the
others (FAT, exFAT, some SMB and FUSE mounts). It needs only ``mkdir`` and ``rename``, and has no
lock that a killed process could keep holding. A rename could replace a link that another
writer makes. So one writer without hard links makes all writers of a mailbox take turns
(``staging.NO_LINKS``).
"""

# This file avoids pathlib, which hides the individual system calls and their errno.
# ruff: noqa: PTH102, PTH104, PTH108, PTH112, PTH116, PTH118, PTH119, PTH120, PTH208

import errno
import os
import time
from collections.abc import Callable
from contextlib import suppress

from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.filesystem.os_errors import (
    FORBIDDEN_BY_WINDOWS,
    NO_HARD_LINKS,
    UNAVAILABLE,
)
from gradientmail.mailbox.filesystem.permissions import Sharing
from gradientmail.mailbox.filesystem.synchronized import cloud_mount

type MakeFolder = Callable[[str], None]
"""Makes a missing folder and its missing parents."""

TRIES = 1000
"""A step that other writers can undo is tried at most this many times. Each retry means that
another writer has made progress."""
TURN_SECONDS = 2.0
"""A writer with hard links waits up to this many seconds for another writer's turn to end."""
TURN_POLLS, TURN_POLL_SECONDS = 200, 0.01
"""Meanwhile it polls at most this often, with pauses of this many seconds."""
REFUSALS = 3
"""``EPERM`` counts as a real refusal once a step has met it this many times."""


def can_link(source: str) -> bool:
    """Whether the file system supports hard links. The test makes a temporary file ``source``."""
    os.close(os.open(source, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666))
    try:
        os.link(source, source + ".l")
    except OSError as error:
        # rclone refuses links with EIO. Outside cloud mounts, EIO means an outage. That must not
        # switch the mailbox to turns for good.
        if error.errno in NO_HARD_LINKS or (error.errno == errno.EIO and cloud_mount(source)):
            _require_renames(source)
            return False
        raise
    finally:
        discard(os.unlink, source, source + ".l")
    return True


def check_characters(spare: str, key: str) -> None:
    """Raise ``EILSEQ`` if the file system forbids a character of ``key``, as exFAT does ``:``.

    Its FUSE driver says ``ENOENT`` to such a name, which would look like a deleted folder.
    ``spare`` is an existing temporary file.
    """
    if odd := "".join(set(key) & set(FORBIDDEN_BY_WINDOWS)):
        try:
            os.close(os.open(spare + odd, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o666))
        except FileNotFoundError as error:
            if not os.path.lexists(spare):
                raise
            raise OSError(errno.EILSEQ, os.strerror(errno.EILSEQ)) from error
        discard(os.unlink, spare + odd)


def discard(remove: Callable[[str], None], *paths: str) -> None:
    """Remove temporary files or folders, ignoring errors."""
    for path in paths:
        with suppress(OSError):
            remove(path)


def _require_renames(source: str) -> None:
    """Raise unless a folder can be renamed, but not onto a full one. ``source`` is a spare file."""
    own, full = source + ".d", source + ".d.l"
    inside = os.path.join(full, os.path.basename(source))
    os.mkdir(own)
    try:
        try:
            os.rename(own, full)
            os.rename(source, inside)
        except OSError as error:
            code = errno.EOPNOTSUPP
            raise OSError(code, os.strerror(code), os.path.dirname(source)) from error
        os.mkdir(own)
        if _take_turn(own, full) or not os.path.lexists(inside):  # sshfs fails, but only afterwards
            raise MailboxRefused(
                f"the mount of {os.path.dirname(source)} has no hard links, and a rename there "
                "displaces a full folder, so no object can be created only once. With sshfs, "
                "mount without -o workaround=rename; otherwise use another folder or a bucket"
            )
    finally:
        discard(os.unlink, inside)
        discard(os.rmdir, own, full)


def link_once(source: str, target: str, make_folder: MakeFolder) -> bool:
    """Link ``source`` to ``target``; False when something has that name already.

    An error may hide a success. An NFS client that gets no answer repeats its request, and the
    server then finds the link that the first request made. The link count of ``source`` shows this.

    SFTP has no error for an existing name, so sshfs reports ``EPERM``. If the name does not exist
    after that, its object may have been deleted since, and the link is tried again.
    """
    refusals = 0
    for _ in range(TRIES):
        try:
            os.link(source, target)
        except FileNotFoundError:
            if not os.path.lexists(source):  # the staging folder was emptied
                raise
            make_folder(os.path.dirname(target))
        except OSError as error:
            if (error.errno == errno.EEXIST or error.errno in UNAVAILABLE) and _linked(source):
                return True
            if error.errno == errno.EEXIST:
                return False
            if error.errno == errno.EPERM and os.path.lexists(target):
                return False
            refusals += 1
            if error.errno != errno.EPERM or refusals == REFUSALS:
                raise
        else:
            return True
    raise MailboxUnavailable(
        f"the folder of {target} is removed as fast as it is made, or the mount's cache is "
        "outdated (for sshfs, mount with -o dir_cache=no)"
    )


def _linked(source: str) -> bool:
    try:
        return os.stat(source).st_nlink > 1
    except OSError:
        return False


def rename_once(
    source: str,
    target: str,
    turn: str,
    make_folder: MakeFolder,
    *,
    links: bool = False,
    sharing: Sharing | None = None,
) -> bool:
    """Move ``source`` to ``target``; False when something has that name already.

    ``turn`` is a folder beside ``source`` that is reserved for this target. A writer moves its
    file into a private folder, and renames that folder to ``turn``. A folder can be renamed onto
    an empty folder but not onto a full one, so ``turn`` holds at most one file. That file's writer
    *has the turn*. Only then does it check whether ``target`` exists. If not, it moves the file
    there, which also ends the turn.

    * Nothing is replaced. A turn starts only after the previous turn's file has become ``target``
      or was withdrawn. So the writer's check sees the outcome of every earlier turn.
    * A writer that dies with the turn blocks nobody. Any writer that finds the turn taken and no
      target moves the waiting file there. If several try, only one finds the file.
    * Only a file's own writer withdraws it. So if that writer finds the file gone, another writer
      has published it.

    With ``links``, this writer takes turns too, but names files by hard links. A mount may cache
    that ``target`` is missing, as NFS does, and only a link is checked by the server. ``sharing``
    lets other users finish this writer's turn.
    """
    name, own, ends = os.path.basename(source), source + ".d", time.monotonic() + TURN_SECONDS
    os.mkdir(own)
    try:
        if sharing:
            sharing.apply(own)
        os.rename(source, os.path.join(own, name))
        for tries in range(TRIES):
            if not links and os.path.lexists(target):
                return False
            if _take_turn(own, turn):
                settle = _settle_by_link if links else _settle
                return settle(os.path.join(turn, name), target, make_folder)
            if not links:
                _finish(turn, target, make_folder)
            elif tries < TURN_POLLS and time.monotonic() < ends:
                time.sleep(TURN_POLL_SECONDS)
            elif _finish_by_link(turn, target, make_folder):
                return False
    finally:
        discard(os.unlink, os.path.join(own, name), source)
        discard(os.rmdir, own, turn)
    raise MailboxUnavailable(f"other writers blocked every attempt to create {target}; try again")


def _take_turn(own: str, turn: str) -> bool:
    """Rename the folder ``own`` to ``turn``; return False if ``turn`` is not empty."""
    try:
        os.rename(own, turn)
    except OSError as error:
        # For a full folder, sshfs reports EPERM, and mergerfs EXDEV.
        if error.errno not in (errno.ENOTEMPTY, errno.EEXIST, errno.EPERM, errno.EXDEV):
            raise
        discard(os.rmdir, turn)  # some systems refuse to rename onto an empty folder, too
        return False
    return True


def _settle(waiting: str, target: str, make_folder: MakeFolder) -> bool:
    """End this writer's turn; return whether its file, at ``waiting``, became ``target``."""
    for _ in range(TRIES):
        if os.path.lexists(target):
            return not _take_back(waiting)
        try:
            os.rename(waiting, target)
        except FileNotFoundError:
            if not os.path.lexists(waiting):
                _confirm_gone(waiting)
                return True
            make_folder(os.path.dirname(target))
        except OSError:
            if _take_back(waiting):
                raise
            return True
        else:
            return True
    raise MailboxUnavailable(f"the folder of {target} is removed as fast as it is made")


def _settle_by_link(waiting: str, target: str, make_folder: MakeFolder) -> bool:
    """Like ``_settle``, with a hard link."""
    try:
        created = link_once(waiting, target, make_folder)
    except OSError as error:
        if _take_back(waiting):
            raise
        if not os.path.lexists(target):  # a cleanup on a host of the same name has removed the file
            raise MailboxUnavailable(f"{waiting} was removed before it got its name") from error
        return True
    return not _take_back(waiting) or created


def _finish_by_link(turn: str, target: str, make_folder: MakeFolder) -> bool:
    """Like ``_finish``, with a hard link; return whether ``target`` exists.

    This takes two steps, between which a live owner would take its file back and believe that it
    has lost. So it is used only on a turn that has lasted long.
    """
    with suppress(FileNotFoundError):
        for name in _waiting_in(turn):
            if link_once(os.path.join(turn, name), target, make_folder):
                discard(os.unlink, os.path.join(turn, name))
            return True
    return False


def _waiting_in(turn: str) -> list[str]:
    """The writers' files in ``turn``. Hidden files, such as macOS's companions, are no objects.

    If only those are there, they are removed, as they would block the turn.
    """
    try:
        names = os.listdir(turn)
    except FileNotFoundError:
        return []
    waiting = [name for name in names if not name.startswith(".")]
    if not waiting:
        discard(os.unlink, *(os.path.join(turn, name) for name in names))
    return waiting


def _take_back(waiting: str) -> bool:
    """Remove this writer's file; False when another writer has published it."""
    try:
        os.unlink(waiting)
    except FileNotFoundError:
        _confirm_gone(waiting)
        return False
    return True


def _confirm_gone(waiting: str) -> None:
    """Raise ``MailboxUnavailable`` if the file only seemed gone, because its mount was away."""
    if not os.path.isdir(os.path.dirname(os.path.dirname(waiting))) or os.path.lexists(waiting):
        raise MailboxUnavailable(f"the folder of {waiting} was deleted or is not mounted")


def _finish(turn: str, target: str, make_folder: MakeFolder) -> None:
    """Publish the file of the writer that has the turn, unless its target exists."""
    for name in _waiting_in(turn):
        if os.path.lexists(target):
            return
        try:
            os.rename(os.path.join(turn, name), target)
        except FileNotFoundError:
            make_folder(os.path.dirname(target))
