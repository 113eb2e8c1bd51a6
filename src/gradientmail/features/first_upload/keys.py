"""The keys by which nodes share the upload of a run's initial weights."""

import re

from gradientmail.core.exchange import layout

UPLOADS = "starts/uploads/"
WANTED = "starts/uploads/wanted.json"


def is_key(key: str) -> bool:
    """Whether ``key`` is one of these."""
    return key == WANTED or bool(re.fullmatch(UPLOADS + layout.THREE_DIGITS, key))
