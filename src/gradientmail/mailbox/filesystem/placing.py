"""Two ways to give a finished file its name, without ever replacing an existing file.

``link_once`` uses a hard link, which Unix file systems and NFS support. ``rename_once`` is for the
others (FAT, exFAT, some SMB and FUSE mounts). It needs only ``mkdir`` and ``rename``, and has no
lock that a killed process could keep holding.
"""

import errno
import os
from collections.abc import Callable
from contextlib import suppress

from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.filesystem.cautions import cloud_mount
from gradientmail.mailbox.filesystem.os_errors import codes
from gradientmail.mailbox.filesystem.permissions import Sharing, make_folder

TRIES = 1000
"""A step that other writers can undo is tried at most this many times. Each retry means that
another writer has made progress."""
NO_HARD_LINKS = codes("EPERM EACCES EOPNOTSUPP ENOTSUP ENOSYS EMLINK EINVAL ENOTTY")
"""If ``link`` raises one of these in a writable folder, the file system has no hard links."""
TAKEN = codes("ENOTEMPTY EEXIST EPERM EXDEV")
"""Errors of a rename onto a full folder. The last two are those of FUSE mounts."""


def discard(remove: Callable[[str], None], *paths: str) -> None:
    """Remove temporary files or folders, ignoring errors."""
    for path in paths:
        with suppress(OSError):
            remove(path)


def can_link(spare: str) -> bool:
    """Whether the file system has hard links. The test uses the unused path ``spare``.

    Raises ``MailboxRefused`` if it has none, and ``rename_once`` would not be safe either.
    """
    os.close(os.open(spare, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666))
    try:
        os.link(spare, spare + ".l")
    except OSError as error:
        # Cloud mounts may refuse links with EIO. Elsewhere that means an outage.
        if error.errno in NO_HARD_LINKS or (error.errno == errno.EIO and cloud_mount(spare)):
            _require_renames(spare)
            return False
        raise
    finally:
        discard(os.unlink, spare, spare + ".l")
    return True


def _require_renames(spare: str) -> None:
    """Raise unless a folder can be renamed, but not onto a full one. ``spare`` is a file."""
    own = spare + ".d"
    full = spare + ".d.l"
    inside = os.path.join(full, os.path.basename(spare))
    try:
        os.mkdir(own)
        os.rename(own, full)
        os.rename(spare, inside)
        os.mkdir(own)
        if _take_turn(own, full) or not os.path.lexists(inside):
            raise MailboxRefused(
                f"the mount of {os.path.dirname(spare)} has no hard links, and a rename there "
                "displaces a full folder, so no object can be created only once. With sshfs, "
                "mount without -o workaround=rename; otherwise use another folder or a bucket"
            )
    finally:
        discard(os.unlink, inside)
        discard(os.rmdir, own, full)


def link_once(source: str, target: str, make_parents: Callable[[str], None]) -> bool:
    """Link ``source`` to ``target``; False when something has that name already.

    An error may hide a success. An NFS client that gets no answer repeats its request, and the
    server then finds the link that the first request made. The link count of ``source`` shows this.
    """
    for _ in range(TRIES):
        try:
            os.link(source, target)
        except FileNotFoundError:
            os.stat(source)  # raises if it is the source that is missing
            make_parents(target)
        except OSError as error:
            with suppress(OSError):
                if os.stat(source).st_nlink > 1:
                    return True
            # SFTP has no error for an existing name.
            if error.errno == errno.EEXIST or (error.errno in TAKEN and os.path.lexists(target)):
                return False
            raise
        else:
            return True
    raise _no_folder(target)


def rename_once(
    source: str, target: str, turn: str, make_parents: Callable[[str], None], sharing: Sharing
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
    """
    name = os.path.basename(source)
    own = source + ".d"
    try:
        make_folder(own, sharing)  # other users may have to finish this writer's turn
        os.rename(source, os.path.join(own, name))
        for _ in range(TRIES):
            if _take_turn(own, turn):
                return _end_own_turn(os.path.join(turn, name), target, make_parents)
            if os.path.lexists(target):
                return False
            _finish_others_turn(turn, target, make_parents)
    finally:
        discard(os.unlink, os.path.join(own, name))
        discard(os.rmdir, own, turn)
    raise MailboxUnavailable(f"other writers blocked every attempt to create {target}; try again")


def _take_turn(own: str, turn: str) -> bool:
    """Rename the folder ``own`` to ``turn``; return False if ``turn`` is not empty."""
    try:
        os.rename(own, turn)
    except OSError as error:
        if error.errno not in TAKEN:
            raise
        discard(os.rmdir, turn)  # some systems refuse to rename onto an empty folder, too
        return False
    return True


def _end_own_turn(waiting: str, target: str, make_parents: Callable[[str], None]) -> bool:
    """End this writer's turn; return whether its file, at ``waiting``, became ``target``."""
    for _ in range(TRIES):
        if _is_there(target):
            return not _take_back(waiting)
        try:
            os.rename(waiting, target)
        except OSError as error:
            if error.errno == errno.ENOENT and os.path.lexists(waiting):
                make_parents(target)
                continue
            if _take_back(waiting):
                raise
        return True
    raise _no_folder(target)


def _take_back(waiting: str) -> bool:
    """Remove this writer's file; False when it has been published."""
    try:
        os.unlink(waiting)
    except FileNotFoundError:
        staging_folder = os.path.dirname(os.path.dirname(waiting))
        if not os.path.isdir(staging_folder) or os.path.lexists(waiting):
            raise  # the file only seemed gone, because its mount was away
        return False
    return True


def _finish_others_turn(turn: str, target: str, make_parents: Callable[[str], None]) -> None:
    """Publish the file of the writer that has the turn, unless ``target`` exists."""
    try:
        names = os.listdir(turn)
        waiting = [name for name in names if not name.startswith(".")]
        if not waiting:
            # Hidden files, such as macOS's ``._`` files, would block the turn.
            discard(os.unlink, *(os.path.join(turn, name) for name in names))
        elif not _is_there(target):
            os.rename(os.path.join(turn, waiting[0]), target)
    except FileNotFoundError:
        make_parents(target)


def _is_there(target: str) -> bool:
    folder = os.path.dirname(target)
    look_again(os.path.dirname(folder), folder)
    return os.path.lexists(target)


def look_again(*folders: str) -> None:
    """Make an NFS client forget that a name in ``folders`` was missing, by opening each of them."""
    for folder in folders:
        with suppress(OSError):
            os.close(os.open(folder, os.O_RDONLY | os.O_DIRECTORY))


def _no_folder(target: str) -> MailboxUnavailable:
    return MailboxUnavailable(
        f"{target} cannot be created, though its folder was made: the mount's cache is outdated "
        "(for sshfs, mount with -o dir_cache=no), or it forbids a character of that name"
    )
