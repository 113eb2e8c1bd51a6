"""Suggests nearby runs when a user names a folder that holds none."""

from contextlib import suppress
from pathlib import Path

from gradientmail.core.exchange import layout
from gradientmail.mailbox.urls import path_of


def other_runs(url: str) -> str:
    """Return a hint about where the user's run may be, or an empty string.

    It checks whether the folder's manifest is a symbolic link, whether a direct subfolder holds a
    run, and whether the folder lies inside a run.
    """
    with suppress(ValueError, OSError):
        name = path_of(url)
        if name is None:
            return ""
        folder = Path(name)
        if (folder / layout.MANIFEST).is_symlink():
            return "its files are symbolic links, which are not followed: copy it with cp -RL"
        below = sorted(
            str(found.parent)
            for found in folder.glob(f"*/{layout.MANIFEST}")
            if _is_run(found.parent)
        )
        if below:
            more = ", ..." if len(below) > 5 else ""
            return f"runs are right below it: {', '.join(below[:5])}{more}"
        if not (folder / layout.MANIFEST).exists():
            for outer in folder.absolute().parents[:3]:
                if _is_run(outer):
                    return f"it is a part of the run in {outer}"
    return ""


def _is_run(folder: Path) -> bool:
    """Whether ``folder`` holds a run. Other programs have a ``manifest.json`` too."""
    return (folder / layout.MANIFEST).exists() and (folder / layout.BLOBS_INIT).exists()
