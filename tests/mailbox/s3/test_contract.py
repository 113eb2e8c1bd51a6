"""The contract suite over real servers."""

import pytest
from tests.mailbox.s3.boxes import mailbox

from gradientmail.testing.mailbox_contract import MailboxContract


@pytest.mark.full_size
class TestSeaweedFS(MailboxContract):
    examples = 5
    large_bytes = 2 * 2**20

    @pytest.fixture
    def open_mailbox(self, seaweedfs, prefix):
        # SeaweedFS lets the writers of one key in one by one, and the others sleep for a second.
        return lambda: mailbox(seaweedfs, prefix, max_concurrency=2)


@pytest.mark.one_case
class TestMoto(MailboxContract):
    examples = 3
    many_keys = 80
    large_bytes = 2 * 2**20

    @pytest.fixture
    def open_mailbox(self, moto, prefix):
        return lambda: mailbox(moto, prefix)
