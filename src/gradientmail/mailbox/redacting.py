"""Removes credentials from the message of a client or a store, before an error quotes it."""

import os
import re

VARIABLE = re.compile(
    r"(?=AWS_|AZURE_|GOOGLE_|GRADIENTMAIL_|SERVICE_ACCOUNT)"
    r".*(KEY|SECRET|TOKEN|CREDENTIALS|CONNECTION_STRING|SERVICE_ACCOUNT(_PATH)?)"
)
"""Matches the names of variables that hold a credential, or may hold one in place of its path."""
PIECE = re.compile(r"[\w+/%~.-]{8,}")
"""A stretch of a value that stays the same if the value is quoted, escaped or split."""
PRIVATE_KEY = re.compile(r"-----BEGIN.*?(-----END[A-Z ]*-----|\Z)", re.DOTALL)
HIDDEN = "***"

KEY_VARIABLE = "GRADIENTMAIL_SSE_CUSTOMER_KEY"
"""The environment variable from which the commands take an ``SSECustomerKey``."""


def redacted(words: str) -> str:
    """``words`` without private keys, and without the credentials in the environment."""
    pieces: set[str] = {
        piece
        for name, value in os.environ.copy().items()
        if VARIABLE.fullmatch(name) and not value.endswith(".json")
        for piece in PIECE.findall(value)
    }
    words = PRIVATE_KEY.sub(HIDDEN, words)
    for piece in sorted(pieces, key=len, reverse=True):
        words = words.replace(piece, HIDDEN)
    return words
