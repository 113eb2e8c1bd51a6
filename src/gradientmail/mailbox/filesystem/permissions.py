"""Gives new folders the permissions of the mailbox's root, and finds folders that lack them.

A group may share a root with mode 2770. With the usual umask, other users' nodes could not write
into the folders that one user's node creates there.
"""

# This file avoids pathlib, which hides the individual system calls and their errno.
# ruff: noqa: PTH101, PTH102, PTH104, PTH106, PTH112, PTH113, PTH116, PTH118, PTH120

import errno
import os
import secrets
import stat
import struct
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from gradientmail.events import MailboxCaution, log_events
from gradientmail.mailbox.base import RESERVED, Caution
from gradientmail.mailbox.filesystem.os_errors import FORBIDDEN_BY_WINDOWS, SHARE_ACL, SHARE_RUN
from gradientmail.runtime.mounts import mount_of

WRITTEN = ("rounds", "blobs")
"""Nodes write into these folders of a run. They are checked without being listed, since ``rounds``
may hold millions of files."""
WRITTEN_BELOW = ("snapshots", "claims", "leases", "blobs/rounds", "blobs/snapshots")
"""Nodes write into these folders of a run, and into every folder below them."""
LISTED_BY_ALL = "leases/_stop"
"""A command of another user may make this folder, and every node must be able to list it."""
PATTERNS = ("units", "barriers")
"""Queues and barriers write into these folders. A session does not need them."""
READ_BELOW = ("blobs/init", "blobs/rounds")
"""A joining node reads the files below these folders."""
MOVE_WHOLE = "keep all folders of the run in one place; its root may be a link or a mount"
SHARED = stat.S_ISGID | stat.S_IWGRP
"""A folder with these bits is meant for its whole group."""
SHARING_PAUSES_SECONDS = (0.01, 0.04, 0.15, 0.8)
"""Seconds between looks at a folder that another user may be about to share."""
IN_PLACE_PAUSES_SECONDS = (*SHARING_PAUSES_SECONDS, 1.0, 1.0)
"""The same for GlusterFS, whose mounts cache the permissions of a folder for a second or two."""
ACL_GROUP = 4
"""The tag of the owning group's entry in a POSIX ACL."""


@dataclass(frozen=True, slots=True)
class Sharing:
    """What a new file or folder needs in order to be as open as the root."""

    more: int = 0
    """The root's permission bits that the umask withholds."""
    group: int | None = None
    """The root's group, if new files may lack it and it has more rights than other users."""
    in_place: bool = False
    """Whether folders must not be renamed into place. The replicas of GlusterFS diverge if two
    machines rename folders onto one name."""

    def __bool__(self) -> bool:
        """Whether there is anything to change."""
        return bool(self.more) or self.group is not None

    def apply(self, made: str | int) -> None:
        """Change a new folder or an open new file, unless its mount has fixed modes and owners."""
        if not self:
            return
        with suppress(OSError):
            status = os.stat(made)
            if self.group is not None and self.group != status.st_gid:
                os.chown(made, -1, self.group)
            more = self.more if stat.S_ISDIR(status.st_mode) else self.more & 0o666
            if more & ~status.st_mode:
                os.chmod(made, stat.S_IMODE(status.st_mode) | more)


def make_root(root: str) -> None:
    """Make ``root`` and its missing parents.

    If a new folder's parent is setgid and group-writable, the new folder also gets the parent's
    group permissions. Requiring setgid excludes public folders such as ``/tmp``.
    """
    above = os.path.dirname(root)
    if not os.path.isdir(above):
        make_root(above)
    wait_until_shared(above)
    with suppress(FileExistsError):
        _make(root)
        status = os.stat(above)
        if status.st_mode & SHARED == SHARED:
            sharing = Sharing(_permissions(above) & 0o070)
            if _is_member(status.st_gid) or _keeps_setgid(root, sharing):
                sharing.apply(root)
            else:
                _warn_if_no_member(above)


def wait_until_shared(folder: str) -> None:
    """Wait briefly if another user's ``make_root`` may have made ``folder``, and not shared it."""
    with suppress(OSError):
        if os.stat(os.path.dirname(folder)).st_mode & SHARED == SHARED:
            for pause in SHARING_PAUSES_SECONDS:
                if _is_closed(folder, os.W_OK):
                    time.sleep(pause)


def is_glusterfs(folder: str) -> bool:
    """Whether ``folder`` lies on a mount of GlusterFS's own client."""
    return mount_of(Path(folder))[0] == "fuse.glusterfs"


def once_shared[*A, T](root: str, work: Callable[[*A], T], *arguments: *A) -> T:
    """Call ``work``. Repeat it briefly if another user may be about to share a folder in ``root``.

    An empty folder that stays closed is removed: its maker has died in between.
    """
    refused = ""
    for pause in IN_PLACE_PAUSES_SECONDS:
        try:
            return work(*arguments)
        except PermissionError as error:
            if not _is_shared_in_place(root):
                raise
            refused = str(error.filename)
        time.sleep(pause)
    while refused.startswith(root + os.sep):
        _remove_if_closed(refused)
        refused = os.path.dirname(refused)
    return work(*arguments)


def _is_shared_in_place(root: str) -> bool:
    return is_glusterfs(root) and bool(os.stat(root).st_mode & stat.S_IWGRP)


def _remove_if_closed(folder: str) -> None:
    if _is_closed(folder, os.W_OK):
        with suppress(OSError):  # it is not empty
            os.rmdir(folder)


def _keeps_setgid(root: str, sharing: Sharing) -> bool:
    """Try ``sharing`` on a new folder in ``root``. A non-member's ``chmod`` clears the setgid bit.

    On a mount such as sshfs, the account on the server counts, and its groups are unknown here.
    """
    probe = os.path.join(root, f"{RESERVED}-{secrets.token_hex(8)}")
    os.mkdir(probe)
    try:
        before = os.stat(probe).st_mode
        sharing.apply(probe)
        return not before & ~os.stat(probe).st_mode & stat.S_ISGID
    finally:
        with suppress(OSError):
            os.rmdir(probe)


def _is_member(group: int) -> bool:
    return os.geteuid() == 0 or group in (os.getegid(), *os.getgroups())


def _permissions(folder: str) -> int:
    """The permission bits of ``folder``. With an ACL, the mode may overstate the group's."""
    mode = os.stat(folder).st_mode & 0o777
    if sys.platform == "linux":
        with suppress(OSError, struct.error):
            acl = os.getxattr(folder, "system.posix_acl_access")
            for tag, bits, _ in struct.iter_unpack("<HHI", acl[4:]):
                if tag == ACL_GROUP:
                    mode &= 0o707 | bits << 3
    return mode


def _make(folder: str) -> None:
    """Like ``os.mkdir``, but raise ``FileExistsError`` where older sshfs reports ``EPERM``."""
    try:
        os.mkdir(folder)
    except PermissionError:
        if os.path.isdir(folder):
            raise FileExistsError(folder) from None
        raise
    except FileNotFoundError as error:
        above, name = os.path.split(folder)
        if set(name) & set(FORBIDDEN_BY_WINDOWS) and os.path.isdir(above):
            raise OSError(errno.EILSEQ, os.strerror(errno.EILSEQ), folder) from error
        raise


def refuse_closed_ancestor(root: str, visible: str) -> None:
    """Raise ``PermissionError`` if this user cannot enter a folder above ``root``.

    ``visible`` is the longest part of the path that this user can see.
    """
    for pause in SHARING_PAUSES_SECONDS:  # another user may be making a folder on the way
        if not _is_hidden(root):
            return
        time.sleep(pause)
    if _is_hidden(root):
        reason = (
            f"this user cannot enter {visible}, and a mailbox is opened by its absolute path: "
            "give this user execute permission on that folder, or use a folder outside it"
        )
        if os.path.isdir(os.path.join(visible, ".")):  # it is open, so the obstacle lies inside
            name = os.path.relpath(root, visible).partition(os.sep)[0]
            reason = (
                f"this user cannot access {os.path.join(visible, name)}. If another user has "
                "mounted it with FUSE, such as with sshfs, mount it with -o allow_other"
            )
        raise PermissionError(errno.EACCES, reason, root)


def _is_hidden(path: str) -> bool:
    try:
        os.lstat(path)
    except OSError as error:
        return error.errno == errno.EACCES
    return False


def access_of(root: str) -> tuple[int, int]:
    """The mode and the group of ``root``."""
    status = os.stat(root)
    return status.st_mode, status.st_gid


def sharing_of(root: str, probe: str) -> Sharing | None:
    """Find out what new files in ``root`` need, by creating and removing the folder ``probe``.

    If they cannot have the root's group, their own group gets only the rights of all users. The
    result is None if this user cannot create the probe.
    """
    try:
        os.mkdir(probe)
    except PermissionError:
        return None
    try:
        wanted, group, made = _permissions(root), os.stat(root).st_gid, os.stat(probe)
        public = wanted & (0o707 | (wanted & 0o007) << 3)
        in_place = is_glusterfs(root)
        if wanted != public and (wanted & ~made.st_mode or made.st_gid != group):
            sharing = Sharing(wanted & ~made.st_mode, group, in_place)
            sharing.apply(probe)
            now = os.stat(probe)
            if now.st_gid == group and not made.st_mode & ~now.st_mode & stat.S_ISGID:
                return sharing
            _warn_if_no_member(root)
        return Sharing(public & ~made.st_mode, None, in_place)
    finally:
        with suppress(PermissionError):  # a mount that forbids it is refused later, with advice
            os.rmdir(probe)


def _warn_if_no_member(root: str) -> None:
    """Warn if ``root`` is shared with a group that this process lacks."""
    mode, group = access_of(root)
    if mode & SHARED == SHARED and not _is_member(group):
        detail = (
            f"this process is not in group {group} of {root}, so that group's members cannot "
            "write into the folders that it creates"
        )
        advice = (
            "add this user to the group, log in again and restart the node; in a container, use "
            f"--group-add. Then share the run again ({SHARE_RUN})"
        )
        log_events(MailboxCaution(subject="permissions", detail=detail, advice=advice))


def make_folder(folder: str, own: str, sharing: Sharing) -> None:
    """Make ``folder``, and apply ``sharing`` to it; ``FileExistsError`` if it exists.

    Others should not see the wrong permissions. So if ``sharing`` changes anything and renames are
    safe, the folder is made under the temporary name ``own`` and then renamed.
    """
    if not sharing or sharing.in_place:
        _make(folder)
        sharing.apply(folder)
        return
    if os.path.isdir(folder):  # the rename would replace it if it is empty, and change its owner
        raise FileExistsError(folder)
    os.mkdir(own)
    try:
        sharing.apply(own)
        os.rename(own, folder)
    except OSError as error:  # a delete may have pruned the existing folder since
        if error.errno == errno.ENOTEMPTY or os.path.lexists(folder):
            raise FileExistsError(folder) from None
        raise
    finally:
        with suppress(OSError):
            os.rmdir(own)


def moved_cautions(root: str) -> Sequence[Caution]:
    """A caution if one of the run's folders is a link or a mount. Nodes cannot write into those."""
    for name in (*WRITTEN, *WRITTEN_BELOW):
        path = os.path.join(root, name)
        with suppress(OSError):
            status = os.lstat(path)
            is_link = stat.S_ISLNK(status.st_mode)
            if is_link or status.st_dev != os.stat(root).st_dev:
                kind = "a symbolic link" if is_link else "on another file system"
                detail = f"{path} is {kind}, so nodes cannot write into it"
                return (Caution("folders", detail, MOVE_WHOLE, blocks_run=True),)
    return ()


def permission_cautions(root: str) -> Sequence[Caution]:
    """A caution if this user lacks access to a part of the run in ``root``. Writes nothing."""
    advice = (
        "give the whole run to this user (chown -R USER RUN/), or share it with a group "
        f"({SHARE_RUN}); {SHARE_ACL}"
    )
    patterns = (os.path.join(root, name) for name in PATTERNS)
    for paths, mode, verb, blocks_run in (
        (_written_folders(root), os.R_OK | os.W_OK | os.X_OK, "write into", True),
        (_read_paths(root), os.R_OK, "read", True),
        (patterns, os.R_OK | os.W_OK | os.X_OK, "write into", False),
    ):
        closed = sorted((one for one in paths if _is_closed(one, mode)), key=len)
        if closed and _is_shared_in_place(root):
            time.sleep(sum(IN_PLACE_PAUSES_SECONDS))
            closed = [one for one in closed if _is_closed(one, mode)]
        if closed:
            kind = "files" if verb == "read" else "folders"
            more = f" and {len(closed) - 1} more of the run's {kind}" if closed[1:] else ""
            who = "nodes" if blocks_run else "queues or barriers"
            detail = f"this user cannot {verb} {closed[0]}{more}, so its {who} cannot do their work"
            return (Caution("permissions", detail, advice, blocks_run=blocks_run),)
    return ()


def _read_paths(root: str) -> Iterator[str]:
    yield os.path.join(root, LISTED_BY_ALL)
    for name in READ_BELOW:
        yield os.path.join(root, name)
        for above, folders, files in os.walk(os.path.join(root, name)):
            folders[:] = filter(str.isdigit, folders)
            payloads = (one for one in files if ".safetensors" in one and one[0] != ".")
            yield from (os.path.join(above, one) for one in (*folders, *payloads))
            # The rounds that still have payloads are the newest, whose records a node needs.
            yield from (os.path.join(root, "rounds", f"{one}.json") for one in folders)


def _written_folders(root: str) -> Iterator[str]:
    """The folders that nodes write into. Hidden ones and that of stop requests are not such."""
    yield from (os.path.join(root, name) for name in (*WRITTEN, *WRITTEN_BELOW))
    for name in WRITTEN_BELOW:
        for above, folders, _ in os.walk(os.path.join(root, name)):
            folders[:] = [one for one in folders if one[0] not in ".@" and one != "_stop"]
            yield from (os.path.join(above, one) for one in folders)


def _is_closed(path: str, mode: int) -> bool:
    """Whether ``path`` exists and this user lacks the access ``mode`` to it.

    It checks twice, since a live run deletes and recreates its folders.
    """
    effective = os.access in os.supports_effective_ids
    return all(
        not os.access(path, mode, effective_ids=effective)
        and (os.path.isdir(path) or (mode == os.R_OK and os.path.isfile(path)))
        for _ in range(2)
    )
