"""Names the settings that a run needs on a distributed GlusterFS volume."""

from collections.abc import Iterator
from pathlib import Path
from stat import S_IWGRP

from gradientmail.mailbox.base import Caution
from gradientmail.mailbox.filesystem.permissions import Sharing, is_glusterfs


def glusterfs_cautions(root: str, sharing: Sharing) -> Iterator[Caution]:
    """Cautions for a ``root`` on GlusterFS. The volume's type and options are unknown here."""
    if not is_glusterfs(root):
        return
    yield Caution(
        "glusterfs",
        "if this GlusterFS volume is distributed and has its default options, it can hide new "
        "objects: rounds are then committed twice, and work is lost",
        "make sure that `gluster volume set VOLUME cluster.lookup-optimize off` has been run, or "
        "use a purely replicated volume or a bucket",
    )
    if sharing.more & S_IWGRP:
        yield Caution(
            "umask",
            "the umask withholds the group's write permission, and on GlusterFS a new folder may "
            "stay without it, which stops other users' nodes",
            f"start all nodes with umask {~Path(root).stat().st_mode & 0o007:03o}",
        )
