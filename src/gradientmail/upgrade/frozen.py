"""Compares frozen parameters with a description that has hashes instead of sampled values.

Release 0.11.0 stored a tensor's shape and three hashes. Earlier runs, and forks before their first
node, have only the hashes in their manifests.
"""

from collections.abc import Mapping

from gradientmail.backend.fingerprints import END, SKETCH
from gradientmail.exchange.records import Manifest

HASHED = 4
"""A row of hashes has this many members: the shape, two hashes of values, and one of signs."""


def signs_of(entries: Mapping[str, str], name: str) -> str:
    """Return the hash of a tensor's signs, which rounding leaves alone; empty if there is none."""
    return entries.get(name + SKETCH, "").partition(" ")[2]


def frozen_in(manifest: Manifest) -> dict[str, tuple[str, ...]]:
    """Return the manifest's hashes as a job's ``frozen``."""
    entries = dict(manifest.untrained)
    return {
        name: ("", value, entries.get(name + END, ""), signs_of(entries, name))
        for name, value in entries.items()
        if value and not name.endswith("]")
    }


def signs_in(row: tuple[str, ...], shape: str) -> str:
    """Return the hash of signs in a row of hashes; empty if it has none for this ``shape``."""
    return row[-1] if len(row) == HASHED and row[0] in ("", shape) else ""
