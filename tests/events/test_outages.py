"""What the log says during an outage, and that warnings reach it whichever callbacks there are."""

import asyncio
import errno
import logging

import pytest
from tests.core.syncer.worlds import World
from tests.simulator.virtual_time import run_virtual

import gradientmail as gm
from gradientmail import events
from gradientmail.events.reporting import EventEmitter, EventLog
from gradientmail.mailbox.memory import MemoryMailbox

BEGINS = 40.0
SECONDS = 200.0


def log_of_an_outage(fault, monkeypatch, caplog, *, other_dies=False):
    """Return the time since the outage began, and the event, for each line that node a logs."""
    lines = []

    async def main():
        now = asyncio.get_running_loop().time
        start = now() + BEGINS
        log = EventLog(now)

        def failing(operation):
            act = getattr(MemoryMailbox, operation)

            async def call(self, *arguments, **options):
                left = start + SECONDS - now()
                if 0 < left <= SECONDS:
                    if fault == "hang":
                        await asyncio.sleep(left)
                    elif fault == "refusal":
                        raise gm.MailboxUnavailable("connection refused")
                    elif operation == "put_if_absent":
                        raise OSError(errno.ENOSPC, "No space left on device")
                return await act(self, *arguments, **options)

            return call

        for operation in ("put_if_absent", "get", "list", "delete"):
            monkeypatch.setattr(MemoryMailbox, operation, failing(operation))

        class Logged(list):
            def append(self, event):
                caplog.clear()
                log(event)
                for record in caplog.records:
                    (logged,) = record.args
                    if record.levelno >= logging.WARNING or isinstance(logged, events.OutageEnded):
                        lines.append((now() - start, logged))

        world = World(gm.DiLoCo(8, 2, delta_dtype="F8_E4M3"))
        a, b = (world.node(name, step_seconds=1.0, poll=1.0) for name in "ab")
        a.events = Logged()
        await a.join()
        await b.join()

        async def other():
            await b.train(100 if other_dies else 400)
            await b.kill()

        await asyncio.gather(a.train(400), other())
        await a.kill()

    with caplog.at_level(logging.INFO, "gradientmail"):
        run_virtual(main, limit_seconds=2000)
    return lines


@pytest.mark.parametrize("fault", ["hang", "refusal", "full"])
def test_an_outage_is_logged_at_once_then_with_its_steps_and_blamed_on_nothing_else(
    fault, monkeypatch, caplog
):
    (first_at, first), *later, (ended_at, ended) = log_of_an_outage(fault, monkeypatch, caplog)
    assert first_at <= 14
    assert "Training continues" in str(first)
    assert [type(event) for _, event in later] == [events.Outage] * len(later)
    assert 2 <= len(later) <= 4
    for at, event in later:
        assert event.steps == pytest.approx(at, abs=12)
    assert isinstance(ended, events.OutageEnded)
    assert SECONDS <= ended_at <= SECONDS + 31


def test_a_node_that_dies_in_an_outage_is_reported_after_it(monkeypatch, caplog):
    lines = log_of_an_outage("full", monkeypatch, caplog, other_dies=True)
    kinds = [type(event) for _, event in lines]
    assert kinds.count(events.LearnerLost) == 1
    assert kinds.index(events.LearnerLost) > kinds.index(events.OutageEnded)


def test_a_retried_upload_does_not_blame_the_optimizer(monkeypatch):
    put = MemoryMailbox.put_if_absent

    async def refusing_records(self, key, data):
        if key.startswith("snapshots/"):
            raise OSError(errno.ENOSPC, "No space left on device")
        return await put(self, key, data)

    async def main():
        node = World(gm.DiLoCo(8, 2, delta_dtype="F8_E4M3")).node("a", step_seconds=1.0, poll=1.0)
        await node.join()
        monkeypatch.setattr(MemoryMailbox, "put_if_absent", refusing_records)
        await node.train(100)
        await node.kill()
        return {type(event) for event in node.events}

    kinds = run_virtual(main, limit_seconds=2000)
    assert events.Outage in kinds
    assert events.ParametersStandStill not in kinds


@pytest.mark.parametrize(
    "callbacks",
    [
        (),
        (print,),
        (events.log_events,),
        (lambda event: events.log_events(event),),  # noqa: PLW0108
        (EventEmitter((print,)), print),
        (events.log_events, EventEmitter((events.log_events,))),
    ],
)
def test_a_warning_is_logged_once_whichever_callbacks_there_are(callbacks, caplog):
    EventEmitter(callbacks)(events.RunUnfinished(progress=0.5))
    assert len(caplog.records) == 1


def test_without_log_events_only_warnings_are_logged(caplog):
    with caplog.at_level(logging.DEBUG, "gradientmail"):
        EventEmitter(())(events.Joined(learner="a", rounds_seen=0))
    assert caplog.records == []
