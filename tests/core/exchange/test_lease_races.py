"""Processes with one learner id, stopped and woken between any two calls of their mailbox.

Each begins when the one before has begun. They renew, leave in order, sleep for as long as they
like, and lose calls and answers. Whatever the order, only who is older than another ends, and in
the end one is left: the newest, if it has not left.

One order in 36,000 of these still ended the newest: an older one that slept between deciding to
delete a beat of its own and doing so deletes the newest one's, of the same number.
"""

import asyncio
import gc
import random
from collections.abc import Awaitable, Buffer, Callable, Iterable, Sequence

import pytest
from tests.sizes import full_size

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.lease import Lease
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.memory import MemoryMailbox

PROCESSES = 4
STEPS = 120
DRAIN = 8
"""Renewals of each in the end, after the last fault: who renews less often catches up slowly."""


class Lost(Exception):
    """A call, or its answer."""


async def insist(call: Callable[[], Awaitable[None]]) -> None:
    """Until neither the call nor its answer is lost."""
    while True:
        try:
            return await call()
        except Lost:
            continue


class Life:
    """One process: its lease, and a mailbox that waits before each call and each answer."""

    def __init__(self, store: Mailbox, number: int, draw: random.Random) -> None:
        self.store = store
        self.number = number
        self.draw = draw
        self.lease = Lease(self, "a", f"t{number}")
        self.faults = 0.0
        self.turn: asyncio.Future[None] | None = None
        self.acquired = self.ended = self.left = False
        self.renewals = 0

    async def _call[T](self, call: Callable[[], Awaitable[T]]) -> T:
        await self._wait()
        if self.draw.random() < self.faults:
            raise Lost
        answer = await call()
        if self.draw.random() < self.faults:
            raise Lost
        return answer

    async def _wait(self) -> None:
        self.turn = asyncio.get_running_loop().create_future()
        await self.turn

    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        return await self._call(lambda: self.store.put_if_absent(key, data))

    async def get(self, key: str, /) -> Buffer | None:
        return await self._call(lambda: self.store.get(key))

    async def list(self, prefix: str, /, *, after: str = "") -> Sequence[str]:
        return await self._call(lambda: self.store.list(prefix, after=after))

    async def delete(self, keys: Iterable[str], /) -> None:
        await self._call(lambda: self.store.delete(keys))

    async def live(self, leaves: bool) -> None:
        await insist(self.lease.acquire)
        self.acquired = True
        while not self.ended:
            await self._wait()
            try:
                self.ended = not await self.lease.renew()
                self.renewals += 1
            except Lost:
                continue
            if leaves and self.draw.random() < 0.2:
                break
        await insist(self.lease.release)
        self.left = True

    @property
    def done(self) -> bool:
        return self.ended or self.left


async def history(seed: int) -> tuple[list[Life], Sequence[str]]:
    """One history: what the processes came to, and what is in the store. Asserts who ends."""
    draw = random.Random(seed)
    store = MemoryMailbox()
    lives: list[Life] = []
    tasks: list[asyncio.Task[None]] = []
    leaves = [draw.random() < 0.5 for _ in range(PROCESSES)]
    faults = draw.choice([0.0, 0.05])

    async def let_run(life: Life) -> None:
        """Until its next wait."""
        turn = life.turn
        life.turn = None
        if turn is not None:
            turn.set_result(None)
        for _ in range(4):
            if life.turn is None and not life.left:
                await asyncio.sleep(0)
        if life.ended:
            assert life is not lives[-1], seed

    awake = -1
    for _ in range(STEPS):
        if len(lives) < PROCESSES and all(life.acquired for life in lives) and draw.random() < 0.15:
            lives.append(Life(store, len(lives), draw))
            lives[-1].faults = faults
            tasks.append(asyncio.create_task(lives[-1].live(leaves[len(lives) - 1])))
            await asyncio.sleep(0)
        if lives:
            if draw.random() < 0.3:
                awake = draw.randrange(len(lives))
            await let_run(lives[min(awake, len(lives) - 1)])
    for process in lives:
        process.faults = 0.0
    while lives and not lives[-1].acquired:
        await let_run(lives[-1])
    before = [life.renewals for life in lives]
    while waiting := [
        life
        for life, count in zip(lives, before, strict=True)
        if not life.done and life.renewals < count + DRAIN
    ]:
        await let_run(draw.choice(waiting))
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    return lives, await store.list("")


@pytest.mark.parametrize("first", [0, 100, 200, *full_size(*range(300, 800, 100))])
@pytest.mark.one_case
def test_the_newest_process_goes_on_and_all_others_end(first: int) -> None:
    for seed in range(first, first + 100):
        lives, left = asyncio.run(history(seed))
        going = [life for life in lives if not life.done]
        newest = lives[-1]
        assert not newest.ended, seed
        assert len(going) <= 1, seed
        if not newest.left:
            assert going == [newest], seed
            assert layout.beat_key("a", newest.lease.beat) in left, seed
        elif not going:
            assert left == (), seed


def test_a_first_beat_that_lands_after_a_cancellation_is_released():
    class Slow(MemoryMailbox):
        async def put_if_absent(self, key, data):
            async def land():  # as a thread does, which no cancellation stops
                await asyncio.sleep(0.02)
                return await MemoryMailbox.put_if_absent(self, key, data)

            landing.append(asyncio.create_task(land()))
            begun.set()
            return await asyncio.shield(landing[0])

    async def cancelled():
        lease = Lease(box, "a", "token")
        acquiring = asyncio.create_task(lease.acquire())
        await begun.wait()
        acquiring.cancel()
        await lease.release()
        assert await landing[0]
        return list(await box.list(layout.LEASES))

    box = Slow()
    landing = []
    begun = asyncio.Event()
    assert asyncio.run(cancelled()) == []


def test_a_first_beat_whose_answer_never_comes_is_released():
    class Mute(MemoryMailbox):
        async def put_if_absent(self, key, data):
            begun.set()
            await asyncio.sleep(0.01)
            await super().put_if_absent(key, data)
            await asyncio.Event().wait()

    async def cancelled():
        lease = Lease(box, "a", "token")
        acquiring = asyncio.create_task(lease.acquire())
        await begun.wait()
        acquiring.cancel()
        await asyncio.wait([asyncio.create_task(lease.release())], timeout=1)
        return list(await box.list(layout.LEASES))

    box = Mute()
    begun = asyncio.Event()
    assert asyncio.run(cancelled()) == []


def test_a_first_beat_that_fails_after_a_cancellation_logs_no_traceback(caplog):
    class Full(MemoryMailbox):
        async def put_if_absent(self, key, data):
            begun.set()
            await asyncio.sleep(0.01)
            raise OSError("full")

    async def cancelled():
        lease = Lease(Full(), "a", "token")
        acquiring = asyncio.create_task(lease.acquire())
        await begun.wait()
        acquiring.cancel()
        await lease.release()

    begun = asyncio.Event()
    asyncio.run(cancelled())
    gc.collect()
    assert "never retrieved" not in caplog.text
