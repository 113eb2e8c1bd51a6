"""Unpacks the archives of tests/golden, once for each state of them, and packs a new one."""

import hashlib
import tarfile
import tempfile
from contextlib import suppress
from pathlib import Path

ROOT = Path(__file__).parents[1]
ARCHIVES = ROOT / "tests" / "golden"


def pack(archive: Path, *folders: Path) -> None:
    """Write the files of ``folders`` into ``archive``, without their times and owners."""
    with tarfile.open(archive, "w:xz") as packed:
        for folder in folders:
            for path in sorted(path for path in folder.rglob("*") if path.is_file()):
                member = tarfile.TarInfo(path.relative_to(folder.parent).as_posix())
                member.size = path.stat().st_size
                with path.open("rb") as content:
                    packed.addfile(member, content)


def _unpacked() -> Path:
    archives = sorted(ARCHIVES.glob("*.tar.xz"))
    digest = hashlib.sha256(b"".join(archive.read_bytes() for archive in archives))
    target = ROOT / ".cache" / "golden" / digest.hexdigest()[:16]
    if target.is_dir():
        return target
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
        folder = Path(scratch, "all")
        for archive in archives:
            with tarfile.open(archive) as packed:
                for member in packed:
                    packed.extract(member, folder, set_attrs=False, filter="data")
        with suppress(OSError):  # another test process was quicker
            folder.rename(target)
    return target


GOLDEN = _unpacked()
"""The contents of all archives."""
