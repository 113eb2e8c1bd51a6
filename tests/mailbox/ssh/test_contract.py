"""The contract suite over ssh, and over ssh and the folder itself in turn."""

import itertools

import pytest

import gradientmail as gm
from gradientmail.testing.mailbox_contract import MailboxContract
from gradientmail.testing.mailbox_races import MailboxRaces


class TestSsh(MailboxContract):
    examples = 5
    large_bytes = 2**20

    @pytest.fixture
    def open_mailbox(self, url):
        return lambda: gm.open_mailbox(url)


class TestBesideLocalNodes(MailboxRaces):
    large_bytes = 2**20

    @pytest.fixture
    def open_mailbox(self, url, root):
        addresses = itertools.cycle([url, root])
        return lambda: gm.open_mailbox(next(addresses))
