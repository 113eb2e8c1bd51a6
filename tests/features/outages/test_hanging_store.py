"""A store that hangs raises no error, so the node has to notice its silence."""

import asyncio
import os
import time

import numpy as np
import pytest
from tests.core.syncer.worlds import World
from tests.simulator.virtual_time import run_virtual

import gradientmail as gm
from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.mailbox.memory import MemoryMailbox


def overdue_after_a_hang(prefix, seconds, monkeypatch):
    async def main():
        world = World(DiLoCo(8, 2))
        node = world.node("a", step_seconds=1.0, poll=1.0)
        await node.join()
        await node.train(10)
        put = MemoryMailbox.put_if_absent
        ends = asyncio.get_running_loop().time() + seconds

        async def hanging(self, key, data):
            if key.startswith(prefix):
                await asyncio.sleep(ends - asyncio.get_running_loop().time())
            return await put(self, key, data)

        monkeypatch.setattr(MemoryMailbox, "put_if_absent", hanging)
        await node.train(600)
        await node.close()
        return [event for event in node.events if type(event).__name__ == "StoreOverdue"]

    return run_virtual(main, limit_seconds=2000)


def test_a_hanging_call_is_reported_at_growing_intervals(monkeypatch):
    events = overdue_after_a_hang("snapshots/", 300, monkeypatch)
    assert [event.seconds for event in events] == [60, 120, 240]
    assert str(events[0]).startswith("the mailbox has not answered a put_if_absent for 60 s")


@pytest.mark.parametrize(("prefix", "seconds"), [("blobs/", 300), ("snapshots/", 55)])
@pytest.mark.full_size
def test_a_long_transfer_or_a_short_hang_is_not_reported(prefix, seconds, monkeypatch):
    assert overdue_after_a_hang(prefix, seconds, monkeypatch) == []


def test_align_reports_a_hanging_call_too(monkeypatch, caplog):
    class Hanging(MemoryMailbox):
        async def get(self, key):
            for _ in range(200):
                if "has not answered" not in caplog.text:
                    await asyncio.sleep(0.01)
            return await super().get(key)

    monkeypatch.setattr("gradientmail.mailbox.overdue.TICK_SECONDS", 0.001)
    with pytest.raises(gm.ProtocolError, match="no run"):
        gm.align({"w": np.zeros(2, "f")}, Hanging())
    assert "the mailbox has not answered a get" in caplog.text


@pytest.mark.parametrize("use", [lambda *both: gm.Session(*both).close(), gm.align])
def test_a_mount_that_hangs_when_it_is_opened_is_reported(use, tmp_path, monkeypatch, caplog):
    said = "the mailbox has not answered the request to open it"
    stat = os.stat
    waits = iter(range(500))

    def hanging(path, **options):
        while said not in caplog.text and next(waits, None) is not None:
            time.sleep(0.01)
        return stat(path, **options)

    gm.Session({"w": np.zeros(2, "f")}, tmp_path).close()
    monkeypatch.setattr("gradientmail.mailbox.overdue.TICK_SECONDS", 0.001)
    monkeypatch.setattr(os, "stat", hanging)
    use({"w": np.zeros(2, "f")}, tmp_path)
    assert said in caplog.text


def test_an_outage_of_a_sessions_mailbox_is_not_blamed_on_its_address(caplog):
    failures = []

    class Flaky(MemoryMailbox):
        async def get(self, key):
            if key == "manifest.json" and failures:
                raise failures.pop()
            return await super().get(key)

    box = Flaky()
    with gm.Session({"w": np.zeros(2, "f")}, box):
        failures.append(gm.MailboxUnavailable("away"))
        gm.align({"w": np.zeros(2, "f")}, box)
    assert "mailbox get failed, retrying" in caplog.text


def resumption_after(outage, monkeypatch):
    """When each call that failed during the outage succeeded, and the node's all-clears."""
    resumed = []

    def failing(name, ends):
        operation = getattr(MemoryMailbox, name)
        failed = set()

        async def call(self, key, *arguments, **options):
            now = asyncio.get_running_loop().time()
            if now < ends:
                failed.add(key)
                raise gm.MailboxUnavailable("away")
            if key in failed:
                failed.remove(key)
                resumed.append(now - ends)
            return await operation(self, key, *arguments, **options)

        return call

    async def main():
        node = World(DiLoCo(8, 2)).node("a", step_seconds=1.0, poll=1.0)
        await node.join()
        await node.train(10)
        for name in ("get", "put_if_absent", "list"):
            ends = asyncio.get_running_loop().time() + outage
            monkeypatch.setattr(MemoryMailbox, name, failing(name, ends))
        await node.train(outage + 60)
        await node.close()
        return [event for event in node.events if type(event).__name__ == "StoreAvailable"]

    return resumed, run_virtual(main, limit_seconds=2000)


def test_all_calls_resume_together_after_an_outage(monkeypatch):
    resumed, events = resumption_after(100, monkeypatch)
    assert len(resumed) > 2
    assert max(resumed) - min(resumed) < 1
    (event,) = events
    assert 50 < event.seconds < 130


def test_a_brief_outage_gets_no_all_clear(monkeypatch):
    resumed, events = resumption_after(1, monkeypatch)
    assert resumed
    assert events == []
