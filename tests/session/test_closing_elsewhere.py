"""A timer or a preemption watcher closes the session while the training thread waits."""

import asyncio
import threading

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.core.exchange import layout


@pytest.mark.timeout(60)
def test_a_waiting_step_ends_when_another_thread_closes(monkeypatch):
    class NeverCommits(gm.MemoryMailbox):
        async def put_if_absent(self, key, data, /):
            if key == layout.round_key(0):
                watcher.start()
                await asyncio.Event().wait()
            return await super().put_if_absent(key, data)

    monkeypatch.setattr("gradientmail.core.syncer.waits.leave", lambda *_: 0.01)
    monkeypatch.setattr("gradientmail.session.main_worker.LEAVE_SECONDS", 0.1)
    model = {"w": np.zeros(3, np.float32)}
    algorithm = gm.DiLoCo(1, overlap_steps=0)
    session = gm.Session(model, NeverCommits(), algorithm=algorithm, poll_interval=0.01)
    watcher = threading.Thread(target=session.close)
    with pytest.raises(gm.SessionClosed, match="this session is closed"):
        session.step(samples=1)
    watcher.join()
