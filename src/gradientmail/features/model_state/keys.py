"""The keys of the model's state, its frozen tensors and its other files."""

import re

from gradientmail.core.exchange import layout

BLOBS_STATES = "blobs/states/"
MODEL_FILES = "starts/model.zip"
CONSTANTS = "starts/constants.bin"
"""The frozen tensors and buffers that a run holds for its nodes."""
_STATE_BLOB = re.compile(rf"blobs/states/{layout.TEN_DIGITS}/{layout.BLOB_NAME}")


def state_blob_key(number: int, sha256: str, ext: str) -> str:
    """The key of a copy of the model's state that is, or may become, version ``number``."""
    return f"{BLOBS_STATES}{layout.ten_digits(number, 'state')}/{layout.blob_name(sha256, ext)}"


def parse_state_key(key: str) -> int | None:
    """The number in the key of a copy of the model's state."""
    match = _STATE_BLOB.fullmatch(key)
    return int(match[1]) if match else None


def is_key(key: str) -> bool:
    """Whether ``key`` is one of these."""
    return key in (MODEL_FILES, CONSTANTS) or parse_state_key(key) is not None
