"""The public entry points, ``Session`` and ``align``, and the code that sets up a node."""

from gradientmail.session.session import Session

__all__ = ["Session"]
