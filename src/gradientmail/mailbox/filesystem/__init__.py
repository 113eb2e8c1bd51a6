"""Stores a run in a folder, on a local disk or a network file system."""

from gradientmail.mailbox.filesystem.store import FilesystemMailbox

__all__ = ["FilesystemMailbox"]
