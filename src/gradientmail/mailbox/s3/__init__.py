"""Stores a run in a bucket of AWS S3, or of another store that honours conditional writes."""

from gradientmail.mailbox.s3.store import S3Mailbox

__all__ = ["S3Mailbox"]
