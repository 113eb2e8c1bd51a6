"""The part of the mailbox contract about concurrent calls."""

import asyncio
import threading
from collections.abc import Buffer, Callable, Iterable

import pytest

from gradientmail.mailbox.base import Mailbox

type OpenMailbox = Callable[[], Mailbox]
"""Each call opens a new handle on the same store."""


def content(data: Buffer | None) -> bytes:
    """Assert that a ``get`` found its object, and return the object's bytes."""
    assert data is not None
    return bytes(memoryview(data).cast("B")) if memoryview(data).nbytes else b""


def holds(data: Buffer | None, expected: bytes) -> bool:
    """Whether the object has these bytes. Asserting a bool avoids pytest's huge diff."""
    return content(data) == expected


async def fill(mailbox: Mailbox, keys: Iterable[str]) -> None:
    """Create an object under every key. Its content is the key itself."""
    created = await asyncio.gather(*(mailbox.put_if_absent(key, key.encode()) for key in keys))
    assert all(created)


class MailboxRaces:
    """The tests of ``MailboxContract`` that use concurrent tasks, threads and event loops."""

    large_bytes = 5 * 2**20
    """The size in bytes of the objects in the large-object tests."""

    @pytest.fixture
    def open_mailbox(self) -> OpenMailbox:
        """Override this: return a function that opens the same, initially empty store."""
        raise NotImplementedError("override the fixture open_mailbox")

    def test_one_of_32_tasks_wins(self, open_mailbox: OpenMailbox) -> None:
        """Exactly one of many concurrent puts of a key returns True, and its bytes are stored."""

        async def main() -> None:
            handles = [open_mailbox(), open_mailbox()]
            for key in ("race/0", "race/1", "race/2"):
                puts = [handles[task % 2].put_if_absent(key, b"%d" % task) for task in range(32)]
                won = await asyncio.gather(*puts)
                assert won.count(True) == 1
                assert content(await handles[0].get(key)) == b"%d" % won.index(True)

        asyncio.run(main())

    def test_one_of_several_threads_wins(self, open_mailbox: OpenMailbox) -> None:
        """Exactly one put wins when eight threads, each with an event loop, share one mailbox."""
        mailbox = open_mailbox()
        keys = [f"threads/{number}" for number in range(10)]
        wins: dict[str, list[int]] = {key: [] for key in keys}
        start = threading.Barrier(8)

        async def race(number: int) -> None:
            for key in keys:
                if await mailbox.put_if_absent(key, b"%d" % number):
                    wins[key].append(number)
                assert content(await mailbox.get(key)).isdigit()

        def thread(number: int) -> None:
            start.wait()
            asyncio.run(race(number))

        run_threads(thread, count=8)
        assert [len(numbers) for numbers in wins.values()] == [1] * len(keys)
        for key in keys:
            assert content(asyncio.run(_get(mailbox, key))) == b"%d" % wins[key][0]

    def test_cancelled_put_is_whole_or_absent(self, open_mailbox: OpenMailbox) -> None:
        """A cancelled put stores the whole object or nothing.

        This holds even if the caller overwrites its buffer right after the cancellation.
        """

        async def main() -> None:
            mailbox = open_mailbox()
            for number in range(8):
                key = f"cancelled/{number}"
                data = bytearray(self.large_bytes)
                put = asyncio.ensure_future(mailbox.put_if_absent(key, memoryview(data)))
                await asyncio.sleep(0.001 * number)
                put.cancel()
                await asyncio.gather(put, return_exceptions=True)
                data[:] = b"\xff" * len(data)
                found = await mailbox.get(key)
                assert found is None or holds(found, bytes(self.large_bytes))
                again = await mailbox.put_if_absent(key, bytes(self.large_bytes))
                assert again is True or holds(await mailbox.get(key), bytes(self.large_bytes))

        asyncio.run(main())

    def test_readers_see_whole_objects(self, open_mailbox: OpenMailbox) -> None:
        """While an object is being written, a reader in another thread gets all of it or None."""
        writer = open_mailbox()
        reader = open_mailbox()
        keys = [f"whole/{number}" for number in range(6)]
        value = b"\x01" * 2**20
        failures: list[str] = []
        done = threading.Event()

        async def write() -> None:
            for key in keys:
                assert await writer.put_if_absent(key, value)

        async def watch() -> None:
            while not done.is_set():
                for key in keys:
                    found = await reader.get(key)
                    if found is not None and content(found) != value:
                        failures.append(key)
                listed = await reader.list("whole/")
                failures.extend([key for key in listed if await reader.get(key) is None])

        def thread(number: int) -> None:
            try:
                asyncio.run(write() if number == 0 else watch())
            finally:
                done.set()

        run_threads(thread, count=2)
        assert failures == []

    def test_puts_race_with_deletes(self, open_mailbox: OpenMailbox) -> None:
        """Deleting the last object below a prefix does not disturb a concurrent put below it."""

        async def main() -> None:
            deleter = open_mailbox()
            writer = open_mailbox()
            await fill(deleter, ["deep/er/0"])
            for number in range(30):
                _, created = await asyncio.gather(
                    deleter.delete([f"deep/er/{number}"]),
                    writer.put_if_absent(f"deep/er/{number + 1}", b"x"),
                )
                assert created
                assert list(await deleter.list("deep/")) == [f"deep/er/{number + 1}"]

        asyncio.run(main())


def run_threads(target: Callable[[int], None], count: int) -> None:
    """Run ``target(n)`` in a thread for each ``n`` below ``count``. Re-raise the first error."""
    errors: list[BaseException] = []

    def run(number: int) -> None:
        try:
            target(number)
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=run, args=(number,)) for number in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]


async def _get(mailbox: Mailbox, key: str) -> Buffer | None:
    return await mailbox.get(key)
