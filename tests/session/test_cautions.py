"""A mailbox's cautions reach even the shortest session, and never hold it open."""

import asyncio

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.core.syncer import syncer
from gradientmail.mailbox.base import Caution


@pytest.mark.parametrize(("delay", "max_wait", "told"), [(0.2, 10, 1), (3600, 0.01, 0)])
def test_a_session_that_closes_at_once_waits_only_briefly_for_cautions(
    monkeypatch, delay, max_wait, told
):
    class Slow(gm.MemoryMailbox):
        async def cautions(self):
            await asyncio.sleep(delay)
            return [Caution("versioning", "it keeps versions", "turn that off")]

    monkeypatch.setattr(syncer, "CAUTIONS_SECONDS", max_wait)
    heard = []
    gm.Session({"w": np.ones(2, "f")}, Slow(), callbacks=[heard.append]).close()
    assert sum(isinstance(event, gm.events.MailboxCaution) for event in heard) == told
    assert not any(isinstance(event, gm.events.TaskFailed) for event in heard)
