"""Lets nodes save to one path at the same time: each file appears whole, by a rename.

This module imports no framework.
"""

import shutil
import tempfile
from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from pathlib import Path

from gradientmail.events.reporting import logger
from gradientmail.events.spelling import as_user_writes


@contextmanager
def staged(target: Path, below: Path, extended: Iterable[str] = ()) -> Generator[Path]:
    """Yield a temporary folder in ``below``, and then move what was saved there into ``target``.

    It begins with a copy of the files that the save may have ``extended``.
    """
    logger.info(as_user_writes(f"files reach {target} by a rename, unless manage_outputs=False"))
    for folder in (target, below):
        folder.mkdir(parents=True, exist_ok=True)
    # The underscore excludes it from transformers' uploads.
    with tempfile.TemporaryDirectory(prefix="_saving-", dir=below) as name:
        stage = Path(name)
        copies: dict[Path, bytes] = {}
        for file in extended:
            with suppress(FileNotFoundError):
                copies[stage / file] = (target / file).read_bytes()
                (stage / file).write_bytes(copies[stage / file])
        yield stage
        for path in sorted(stage.rglob("*")):
            place = target / path.relative_to(stage)
            if path.is_dir():
                place.mkdir(exist_ok=True)
            elif path not in copies or path.read_bytes() != copies[path]:
                shutil.move(path, place)
