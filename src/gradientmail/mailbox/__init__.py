"""The stores that can hold a run, and their wrappers.

``base`` states the contract. ``MemoryMailbox``, ``FilesystemMailbox``, ``S3Mailbox`` and
``CloudMailbox`` are the stores, and ``open_mailbox`` opens one by its URL. The store in ``ssh`` is
opened only in that way. ``RetryingMailbox`` retries calls while a store is unavailable. Import them
from their modules or from here.
"""

from gradientmail.mailbox.base import Mailbox, check_key
from gradientmail.mailbox.cloud.store import CloudMailbox
from gradientmail.mailbox.filesystem.store import FilesystemMailbox
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.mailbox.retrying import RetryingMailbox
from gradientmail.mailbox.s3.store import S3Mailbox
from gradientmail.mailbox.urls import open_mailbox

__all__ = [
    "CloudMailbox",
    "FilesystemMailbox",
    "Mailbox",
    "MemoryMailbox",
    "RetryingMailbox",
    "S3Mailbox",
    "check_key",
    "open_mailbox",
]
