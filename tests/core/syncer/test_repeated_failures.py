"""Work that keeps failing is retried and reported seldom, and resumes once it can."""

import asyncio
import errno
from collections.abc import Awaitable, Callable
from functools import partial
from typing import override

import pytest
from tests.core.syncer.worlds import World, happened
from tests.simulator.store import SimulatedMailbox
from tests.simulator.virtual_time import run_virtual

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.core.syncer.failures import Failures
from gradientmail.errors import MailboxRefused
from gradientmail.events import TaskFailed
from gradientmail.events.base import Event
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.wrapped import Call, WrappedMailbox

FULL = OSError(errno.ENOSPC, "No space left on device")


def test_a_repeated_failure_is_reported_at_doubling_intervals() -> None:
    told: list[Event] = []
    failures = Failures(told.append)
    for number in range(200):
        failures.failed("publish", FULL, number)
    events = [event for event in told if isinstance(event, TaskFailed)]
    assert [event.times for event in events] == [1, 2, 4, 8, 16, 32, 64, 128]
    assert [event.round for event in events][:4] == [0, 1, 3, 7]
    assert str(events[2]) == (
        "round 3: publish failed 4 times in a row and will be retried: "
        "OSError: [Errno 28] No space left on device"
    )


def test_a_new_failure_is_reported_at_once_and_success_resets_the_count() -> None:
    told: list[Event] = []
    failures = Failures(told.append)
    for error in (FULL, FULL, FULL, MailboxRefused("not yours"), MemoryError()):
        failures.failed("lease", error)
    failures.failed("publish", FULL)
    failures.worked("lease")
    failures.failed("lease", FULL)
    found = [(e.task, e.times, e.error) for e in told if isinstance(e, TaskFailed)]
    full = "OSError: [Errno 28] No space left on device"
    assert found == [
        ("lease", 1, full),
        ("lease", 2, full),
        ("lease", 4, "MailboxRefused: not yours"),
        ("lease", 5, "MemoryError()"),
        ("publish", 1, full),
        ("lease", 1, full),
    ]


def test_a_failure_is_the_same_although_it_names_another_key() -> None:
    told: list[Event] = []
    failures = Failures(told.append)
    for beat in range(100):
        failures.failed("lease", MailboxRefused(f"putting 'leases/a/{beat}': 403 AccessDenied"))
    assert [event.times for event in told] == [1, 2, 4, 8, 16, 32, 64]


class Disk(WrappedMailbox):
    """A store that may be full."""

    def __init__(self, inner: Mailbox) -> None:
        super().__init__(inner)
        self.full = False
        self.refused = 0

    @override
    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        if self.full and call.operation == "put_if_absent":
            self.refused += 1
            raise OSError(errno.ENOSPC, "No space left on device")
        return await act()


def test_a_full_disk_fills_no_log_and_the_run_goes_on_when_there_is_space() -> None:
    async def main() -> None:
        world = World(DiLoCo(sync_every=6, fragments=2, in_flight=2, quorum_size=1))
        node = world.node("a", wrap=Disk, poll=1.0, lease_every=60, lease_timeout=120)
        await node.join()
        await node.train(12)
        assert isinstance(node.mailbox, Disk)
        node.mailbox.full = True
        training = asyncio.ensure_future(node.train(1000))
        await asyncio.sleep(600)
        told = happened(node, TaskFailed)
        node.mailbox.full = False
        before = world.archive.rounds()
        assert {event.task for event in told} >= {"publish", "lease"}
        assert len(told) <= 40 < node.mailbox.refused  # of some thousand failures, once
        await asyncio.sleep(10)
        assert world.archive.rounds() > before
        assert len(happened(node, TaskFailed)) == len(told)
        training.cancel()
        await asyncio.gather(training, return_exceptions=True)
        await node.kill()

    run_virtual(main, limit_seconds=5000)


def test_a_node_that_cannot_delete_its_lease_reports_the_consequence() -> None:
    async def main() -> None:
        world = World(DiLoCo(sync_every=6, fragments=2))
        node = world.node("a")
        await node.join()
        assert isinstance(node.mailbox, SimulatedMailbox)
        node.mailbox.connected = False
        await node.node.leave(max_wait=3.0, finish=False)
        assert str(happened(node, TaskFailed)[-1]) == (
            "this node could not delete its lease, which will expire by itself: "
            "the mailbox has not answered for 3 s"
        )

    run_virtual(main)


class Once(WrappedMailbox):
    """Fails one put of a key, before or after the store has it; tells when."""

    def __init__(self, inner: Mailbox, key: str, *, lands: bool) -> None:
        super().__init__(inner)
        self.key = key
        self.lands = lands
        self.failed_at: float | None = None

    @override
    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        if self.failed_at is None and call.operation == "put_if_absent" and call.key == self.key:
            if self.lands:
                await act()
            self.failed_at = asyncio.get_running_loop().time()
            raise OSError(errno.EIO, "Input/output error")
        return await act()


@pytest.mark.parametrize("lands", [False, True])
@pytest.mark.parametrize("key", ["claims/0000000003/001.json", "rounds/0000000002.json"])
def test_a_closer_whose_claim_failed_tries_again_a_poll_later(key: str, *, lands: bool) -> None:
    """Nobody else has a claim on the round: it need not wait for its own silence."""

    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2, in_flight=2))
        node = world.node("a", wrap=partial(Once, key=key, lands=lands), poll=1.0)
        await node.join()
        training = asyncio.ensure_future(node.train(100))
        assert isinstance(node.mailbox, Once)
        for _ in range(30):
            await asyncio.sleep(1.0)
            rounds = world.archive.rounds()
            if node.mailbox.failed_at is not None and rounds >= 4:
                break
        # A poll after the error, one to find that there is no claim, and the round itself.
        assert rounds >= 4
        assert node.mailbox.failed_at is not None
        assert asyncio.get_running_loop().time() - node.mailbox.failed_at <= 6.0
        training.cancel()
        await asyncio.gather(training, return_exceptions=True)
        await node.kill()

    run_virtual(main, limit_seconds=500)
