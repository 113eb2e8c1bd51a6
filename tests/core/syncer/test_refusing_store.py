"""While a store refuses a call, payloads are not moved again at every poll."""

import asyncio

import pytest
from tests.core.syncer.worlds import World
from tests.simulator.virtual_time import run_virtual

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.errors import MailboxRefused
from gradientmail.mailbox.wrapped import WrappedMailbox


def refusing(prefix, refused, is_full=(True,)):
    """A wrapper that refuses puts below ``prefix`` while ``is_full``, and notes their keys."""

    class Full(WrappedMailbox):
        async def around(self, call, act):
            if is_full and call.operation == "put_if_absent" and call.key.startswith(prefix):
                refused.append(call.key)
                raise MailboxRefused("the quota is used up")
            return await act()

    return Full


@pytest.mark.parametrize("prefix", ["blobs/snapshots/", "blobs/rounds/"])
@pytest.mark.one_case
def test_retries_back_off_to_half_a_minute_and_the_run_goes_on_afterwards(prefix):
    refused = []
    is_full = [True]

    async def main():
        full = refusing(prefix, refused, is_full)
        node = World(DiLoCo(8, 2)).node("a", step_seconds=1.0, poll=1.0, wrap=full)
        await node.join()
        await node.train(600)
        assert 20 <= len(refused) <= 60  # a commit has two payloads
        is_full.clear()
        await node.train(45)
        assert node.learner.rounds_seen >= 1
        await node.close()

    run_virtual(main, limit_seconds=2000)


def test_a_store_that_refuses_everything_gets_few_requests():
    refused = []
    is_refusing = []

    class Revoked(WrappedMailbox):
        async def around(self, call, act):
            if is_refusing:
                refused.append(call.key)
                raise MailboxRefused("access is denied")
            return await act()

    async def main():
        world = World(DiLoCo(8, 4))
        team = [world.node(name, poll=1.0, wrap=Revoked) for name in "ab"]
        for node in team:
            await node.join()
        await asyncio.gather(*(node.train(20) for node in team))
        is_refusing.append(True)
        await asyncio.gather(*(node.train(20) for node in team))
        for node in team:
            await node.kill()

    run_virtual(main)
    assert 20 < len(refused) < 4 * 2 * 20  # a poll, a renewal and an upload in a second
