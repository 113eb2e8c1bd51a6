"""Compares frozen parameters with a description that has hashes instead of sampled values.

Release 0.11.0 stored a tensor's shape and three hashes. Earlier runs, and forks before their first
node, have only the hashes in their manifests.
"""

from collections.abc import Mapping

from gradientmail.algorithm.fields import ModelManifest
from gradientmail.backend.fingerprints import END, SKETCH
from gradientmail.core.exchange.records import Manifest

HASHED = 4
"""A row of hashes has this many members: the shape, two hashes of values, and one of signs."""


def frozen_in(manifest: Manifest) -> dict[str, tuple[str, ...]]:
    """Return the manifest's hashes as a job's ``frozen``."""
    entries = dict(ModelManifest.of(manifest).untrained)
    return {
        name: ("", value, entries.get(name + END, ""), _signs_of(entries, name))
        for name, value in entries.items()
        if value and not name.endswith("]")
    }


def hashes_of(entries: Mapping[str, str], name: str) -> str:
    """Return the hashes of a tensor's values and of its signs; empty unless it holds floats."""
    signs = _signs_of(entries, name)
    return f"{entries[name]} {signs}" if signs else ""


def differs_by_hashes(shape: str, hashes: str, row: tuple[str, ...]) -> bool | None:
    """Whether a tensor has none of the hashes in a ``row``; None if they cannot be compared."""
    if len(row) != HASHED or row[0] not in ("", shape) or not (hashes and row[-1]):
        return None
    return set(hashes.split()).isdisjoint(row)


def _signs_of(entries: Mapping[str, str], name: str) -> str:
    """Return the hash of a tensor's signs, which rounding leaves alone; empty if there is none."""
    return entries.get(name + SKETCH, "").partition(" ")[2]
