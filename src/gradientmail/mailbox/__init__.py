"""The stores that can hold a run, and their wrappers.

``base`` states the contract. ``MemoryMailbox``, ``FilesystemMailbox``, ``S3Mailbox`` and
``CloudMailbox`` are the stores, and ``open_mailbox`` opens one by its URL. The store in ``ssh`` is
opened only in that way. ``RetryingMailbox`` retries calls while a store is unavailable. Import them
from their modules or from here.
"""

from typing import TYPE_CHECKING, Any

from gradientmail.mailbox.base import Mailbox, check_key
from gradientmail.utils.lazy_names import import_name

if TYPE_CHECKING:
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

_MODULES = {
    "CloudMailbox": "gradientmail.mailbox.cloud.store",
    "FilesystemMailbox": "gradientmail.mailbox.filesystem.store",
    "MemoryMailbox": "gradientmail.mailbox.memory",
    "RetryingMailbox": "gradientmail.mailbox.retrying",
    "S3Mailbox": "gradientmail.mailbox.s3.store",
    "open_mailbox": "gradientmail.mailbox.urls",
}
"""The module of each name that is imported on first use."""


def __getattr__(name: str) -> Any:
    """Import a store on first use."""
    return import_name(__name__, name, _MODULES)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
