"""Names what a run needs on GlusterFS: a replicated volume, and a umask that shares."""

from collections.abc import Iterator
from pathlib import Path
from stat import S_IWGRP

from gradientmail.mailbox.base import Caution
from gradientmail.mailbox.filesystem.permissions import Sharing, is_glusterfs


def glusterfs_cautions(root: str, sharing: Sharing) -> Iterator[Caution]:
    """Cautions for a ``root`` on GlusterFS. The volume's type is unknown here."""
    if not is_glusterfs(root):
        return
    yield Caution(
        "glusterfs",
        "if this GlusterFS volume is distributed, it can hide new objects and create them twice: "
        "rounds are then committed twice, and work is lost",
        "use only a volume of the type Replicate (see gluster volume info), or else a bucket",
    )
    if sharing.more & S_IWGRP:
        yield Caution(
            "umask",
            "the umask withholds the group's write permission, and on GlusterFS a new folder may "
            "stay without it, which stops other users' nodes",
            f"start all nodes with umask {~Path(root).stat().st_mode & 0o007:03o}",
        )
