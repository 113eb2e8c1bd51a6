"""Mailboxes that fail, hang, are slow and count."""

import asyncio
from random import Random

import pytest
from tests.simulator.faults import (
    CountingMailbox,
    Decide,
    FaultyMailbox,
    HangingMailbox,
    fail_nth,
    fail_randomly,
)
from tests.simulator.store import SimulatedStore
from tests.simulator.virtual_time import run_virtual

from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox import MemoryMailbox
from gradientmail.testing.mailbox_contract import MailboxContract
from gradientmail.testing.mailbox_races import OpenMailbox


class TestWrappersWithoutFaults(MailboxContract):
    """All of them together change nothing while nothing is wrong."""

    examples = 10
    many_keys = 80

    @pytest.fixture
    def open_mailbox(self) -> OpenMailbox:
        mailbox = MemoryMailbox()
        return lambda: CountingMailbox(
            HangingMailbox(FaultyMailbox(mailbox, lambda _operation, _key: None))
        )


class TestSimulatedViews(MailboxContract):
    """A view without delays is a mailbox like any other."""

    examples = 10
    many_keys = 80

    @pytest.fixture
    def open_mailbox(self) -> OpenMailbox:
        return SimulatedStore(seed=1).view


def test_a_fault_strikes_before_or_after_the_call() -> None:
    async def main() -> None:
        store = MemoryMailbox()
        faulty = FaultyMailbox(store, fail_nth(2, "before", "put_if_absent"))
        assert await faulty.put_if_absent("1", b"")
        assert await faulty.get("2") is None
        with pytest.raises(MailboxUnavailable, match="put_if_absent '2' failed before acting"):
            await faulty.put_if_absent("2", b"")
        assert await store.get("2") is None
        assert await faulty.put_if_absent("2", b"")

        faulty.decide = fail_nth(1, "after")
        with pytest.raises(MailboxUnavailable, match="delete '1' failed after acting"):
            await faulty.delete(["1", "2"])
        assert await store.list("") == ()

    asyncio.run(main())


def test_decide_is_called_with_every_operation_and_key() -> None:
    heard: list[tuple[str, str]] = []

    def decide(operation: str, key: str) -> None:
        heard.append((operation, key))

    async def main() -> None:
        faulty = FaultyMailbox(MemoryMailbox(), decide)
        await faulty.put_if_absent("a/b", b"")
        await faulty.get("a/c")
        await faulty.list("a/", after="x")
        await faulty.delete(iter(["a/b", "a/d"]))
        await faulty.delete([])

    asyncio.run(main())
    assert heard == [
        ("put_if_absent", "a/b"),
        ("get", "a/c"),
        ("list", "a/"),
        ("delete", "a/b"),
        ("delete", ""),
    ]


def test_random_failures_have_their_probability() -> None:
    seed = 3
    print("seed", seed)
    decide: Decide = fail_randomly(Random(seed), 0.2)
    strikes = [decide("get", "key") for _ in range(10_000)]
    assert 800 < strikes.count("before") < 1200
    assert 800 < strikes.count("after") < 1200
    never = fail_randomly(Random(seed), 0.0)
    assert {never("get", "key") for _ in range(1000)} == {None}


def test_a_call_hangs_until_it_is_released() -> None:
    async def main() -> None:
        store = MemoryMailbox()
        mailbox = HangingMailbox(store)
        mailbox.hang()
        put = asyncio.ensure_future(mailbox.put_if_absent("key", b"x"))
        await asyncio.sleep(1000)
        assert not put.done()
        assert await store.get("key") is None
        mailbox.release()
        assert await put is True
        mailbox.hang()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(mailbox.get("key"), 5)

    run_virtual(main)


def test_the_counting_mailbox_counts_its_calls() -> None:
    async def main() -> None:
        counting = CountingMailbox(MemoryMailbox())
        await counting.put_if_absent("key", b"12345")
        await counting.put_if_absent("key", bytearray(7))
        await counting.get("key")
        await counting.get("missing")
        await counting.list("")
        await counting.delete(["key", "missing"])
        assert counting.calls == {"put_if_absent": 2, "get": 2, "list": 1, "delete": 1}
        assert counting.received_bytes == 5

    asyncio.run(main())
