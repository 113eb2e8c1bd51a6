"""The operating systems on which the library runs."""

import sys


def require_posix() -> None:
    """Raise ``OSError`` on Windows, which lacks the calls for memory, files and signals."""
    if sys.platform == "win32":
        raise OSError(
            "GradientMail does not run natively on Windows. Run it in WSL2, which `wsl --install` "
            "sets up"
        )
