"""The number of the format that this version stores runs in."""

FORMAT = 1
"""A manifest's options and each round's record carry it, unless the run is in the published format.

Raise it in a release that changes what a record means, or how a commit is computed. A node refuses
a run with a higher number, and ``verify`` recomputes only the commits that have this one.
"""


def check_format(stored: object) -> None:
    """Raise ``ValueError`` unless this version can continue what is ``stored`` in that format."""
    if type(stored) is not int or stored > FORMAT:
        raise ValueError(
            f"it has format {stored!r:.20}, which needs a newer version of gradientmail; upgrade"
        )
