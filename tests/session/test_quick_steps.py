"""A session without a flush warns if a quick loop has lost most of its steps."""

import asyncio
import threading

import numpy as np
import pytest
from tests.patterns.waiting import until

import gradientmail as gm
from gradientmail.mailbox.wrapped import WrappedMailbox


@pytest.mark.parametrize(("meanwhile", "expected"), [(50, [("quick", 51)]), (1, [])])
def test_steps_made_while_a_commit_is_under_way(meanwhile, expected):
    class Held(WrappedMailbox):
        async def around(self, call, act):
            while call.operation == "put_if_absent" and call.key.startswith("rounds/"):
                if released.is_set():
                    break
                await asyncio.sleep(0.005)
            return await act()

    def train(steps):
        for _ in range(steps):
            model["w"] += 1
            session.step(samples=1)

    released, events, model = threading.Event(), [], {"w": np.zeros(2, np.float32)}
    options = {"algorithm": gm.DiLoCo(8, 1), "carry": 0, "poll_interval": 0.01}
    with gm.Session(
        model, Held(gm.MemoryMailbox()), callbacks=[events.append], **options
    ) as session:
        train(8 + meanwhile)
        released.set()
        until(lambda: session._host.handoff.arrivals)
        train(2)
    dropped = [one for one in events if isinstance(one, gm.events.StepsDropped)]
    assert [(one.cause, one.steps) for one in dropped] == expected
    assert all("poll_interval" in str(one) for one in dropped)


@pytest.mark.parametrize("overrun", [0, 1])
def test_a_fragment_that_ends_with_most_of_its_steps_is_advised_to_flush(overrun):
    events, model = [], {name: np.zeros(2, np.float32) for name in "abcdefgh"}
    options = {"algorithm": gm.DiLoCo(16, 8, overlap_steps=0), "poll_interval": 0.01}
    with gm.Session(model, gm.MemoryMailbox(), callbacks=[events.append], **options) as session:
        for _ in range(26):
            session.step(samples=1)
        session._host.learner.overrun[0] += overrun
    dropped = [one for one in events if isinstance(one, gm.events.StepsDropped)]
    assert [(one.cause, one.steps) for one in dropped] == [("unflushed", 14)]
