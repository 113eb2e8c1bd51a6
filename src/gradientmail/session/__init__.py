"""What the user calls: ``Session`` and ``align``."""

from gradientmail.session.session import Session

__all__ = ["Session"]
