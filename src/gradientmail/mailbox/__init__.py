"""The stores that can hold a run, and their wrappers.

``base`` states the contract. ``MemoryMailbox``, ``FilesystemMailbox``, ``S3Mailbox`` and
``CloudMailbox`` are the stores, and ``open_mailbox`` opens one by its URL. The store in ``ssh`` is
opened only in that way. ``RetryingMailbox`` retries calls while a store is unavailable. Import them
from their modules or from here.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
