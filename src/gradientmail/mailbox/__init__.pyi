# The public names. `__init__.py` imports each on first use.

from . import base as base, description as description
from .base import Mailbox as Mailbox, check_key as check_key
from .cloud.store import CloudMailbox as CloudMailbox
from .filesystem.store import FilesystemMailbox as FilesystemMailbox
from .memory import MemoryMailbox as MemoryMailbox
from .retrying import RetryingMailbox as RetryingMailbox
from .s3.store import S3Mailbox as S3Mailbox
from .urls import open_mailbox as open_mailbox
