"""The keys of the fingerprints of the nodes' first batches."""

import re

STARTS = "starts/"


def start_key(slot: int) -> str:
    """The key of a description of some node's first batches."""
    return f"{STARTS}{slot:03d}.json"


def is_key(key: str) -> bool:
    """Whether ``key`` is one of these."""
    return bool(re.fullmatch(rf"{STARTS}([0-9]{{3}}|samples/[0-9a-f]{{32}})\.json", key))
