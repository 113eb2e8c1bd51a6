"""Checks that another library still has the private attributes that GradientMail uses."""

from collections.abc import Iterable
from operator import attrgetter

from gradientmail.errors import GradientMailError


def find_missing(owner: object, names: Iterable[str], library: str, tested: str) -> str:
    """Return a sentence on the first dotted name that ``owner`` lacks; empty if it has all."""
    for name in names:
        try:
            attrgetter(name)(owner)
        except AttributeError:
            return (
                f"this version of {library} has no {type(owner).__name__}.{name}; GradientMail is "
                f"tested with {library} {tested}"
            )
    return ""


def require(owner: object, names: Iterable[str], library: str, tested: str) -> None:
    """Raise ``GradientMailError`` unless ``owner`` has all these dotted names."""
    if missing := find_missing(owner, names, library, tested):
        raise GradientMailError(f"{missing}. Install such a version, or upgrade GradientMail")
