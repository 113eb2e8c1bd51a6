"""``doctor`` tells a slow store from one that keeps failing."""

import asyncio

import pytest

import gradientmail as gm
from gradientmail.commands.checks import Examination, create_once, many_keys
from gradientmail.commands.examining import Extent, _tried, cleaned, examine
from gradientmail.mailbox.base import Caution
from gradientmail.testing.virtual_time import run_virtual


@pytest.mark.parametrize(("failures", "state"), [(1, "skipped"), (1000, "fault")])
def test_a_check_out_of_time_is_a_fault_only_if_a_call_never_succeeded(failures, state):
    left = [None] * failures

    async def call():
        if left:
            left.pop()
            raise gm.MailboxUnavailable("503")

    async def check(store):
        await store.persist(call)
        await asyncio.sleep(100)

    store = Examination([gm.MemoryMailbox()])
    assert run_virtual(lambda: _tried(store, "large", check, 10), limit_seconds=99).state == state


def test_the_races_end_soon_on_a_store_that_takes_one_write_a_second():
    written = {}

    class Throttled(gm.MemoryMailbox):
        async def put_if_absent(self, key, data, /):
            now = asyncio.get_running_loop().time()
            if now - written.get(key, -9) < 1:
                raise gm.MailboxUnavailable("429")
            written[key] = now
            return await super().put_if_absent(key, data)

    store = Examination([Throttled()] * 2)
    assert "one winner each" in run_virtual(lambda: create_once(store), limit_seconds=10)


class Hoards(gm.MemoryMailbox):
    """Has a caution, or raises ``error`` for it. A large object takes longer than is allowed."""

    error = None

    async def put_if_absent(self, key, data, /):
        await asyncio.sleep(1000 * key.endswith(".safetensors"))
        return await super().put_if_absent(key, data)

    async def cautions(self):
        await asyncio.sleep(1)
        if self.error:
            raise self.error
        return [Caution("versions", "it keeps what is deleted", "have it forget")]


@pytest.mark.parametrize(
    ("seconds", "error", "expected"),
    [
        (10, None, ("versions", "warning")),
        (0.5, None, ("settings", "skipped")),
        (10, gm.MailboxUnavailable("503"), ("settings", "skipped")),
    ],
)
def test_cautions_are_shown_or_called_skipped(seconds, error, expected):
    box = Hoards()
    box.error = error
    extent = Extent(large_bytes=10, keys=2, seconds=seconds)
    report = run_virtual(lambda: examine(Examination([box] * 2), extent))
    assert expected in [(one.check, one.state) for one in report.findings]


@pytest.mark.parametrize(("deleted", "left"), [(1100, 0), (100, 1000)])
def test_the_cleanup_goes_on_for_as_long_as_objects_disappear(deleted, left):
    served = iter(range(deleted))

    class OneByOne(gm.MemoryMailbox):
        async def delete(self, keys, /):
            for key in keys:
                await asyncio.sleep(0.13)
                await asyncio.sleep(1e6 * (next(served, None) is None))
                await super().delete([key])

    async def main():
        store = Examination([OneByOne()] * 2)
        for number in range(1100):
            await store.put(str(number), b"")
        return await cleaned(store), await store.list()

    findings, names = run_virtual(main, limit_seconds=200)
    assert len(names) == left
    assert [one.detail.split(" below")[0] for one in findings] == [f"{left} objects"] * bool(left)


def test_many_keys_do_not_mean_as_many_tasks_to_cancel():
    tasks = []

    class Counting(gm.MemoryMailbox):
        async def put_if_absent(self, key, data, /):
            tasks.append(len(asyncio.all_tasks()))
            return await super().put_if_absent(key, data)

    run_virtual(lambda: many_keys(Examination([Counting()] * 2), 300))
    assert max(tasks) < 40
