"""Lets barriers and queues also use a name without Unicode normalization, as published nodes do."""

from contextlib import suppress

from gradientmail.errors import MailboxRefused

NAME_BYTES = 255
"""Many stores refuse a longer part of a key, each with an error of its own."""


def if_storable(name: str) -> suppress:
    """Ignore a store's refusal of this spelling of ``name``. No other node can have used it."""
    if len(name.encode()) > NAME_BYTES:
        return suppress(ValueError, OSError, MailboxRefused)
    return suppress(ValueError)
