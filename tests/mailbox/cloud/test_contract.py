"""The contract suite over both clouds, and over a store that the user has made."""

import pytest
from obstore.store import MemoryStore

import gradientmail as gm
from gradientmail.testing.mailbox_contract import MailboxContract


class TestClouds(MailboxContract):
    examples = 5
    many_keys = 80
    large_bytes = 2**20

    @pytest.fixture
    def open_mailbox(self, url):
        return lambda: gm.open_mailbox(url)


class TestOwnStore(MailboxContract):
    examples = 5
    large_bytes = 2**20

    @pytest.fixture
    def open_mailbox(self):
        store = MemoryStore()
        return lambda: gm.CloudMailbox(store)
