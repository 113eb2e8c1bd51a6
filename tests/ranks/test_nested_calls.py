"""A call that interrupts a meeting of the ranks, as a signal handler's would, is refused."""

import pytest
import torch.distributed as dist
from tests.ranks.launch import on_ranks
from tests.ranks.models import leases
from tests.ranks.test_leaving import joined, step_on

import gradientmail as gm


def closes_in_a_meeting(folder):
    session = joined(folder)
    if dist.get_rank() == 0:
        session._host.learner.act = session.close
    with pytest.raises((RuntimeError, gm.SessionClosed)) as raised, session:
        step_on(session)
    return str(raised.value)


def test_all_ranks_hear_why(tmp_path):
    assert all("signal handler" in said for said in on_ranks(2, closes_in_a_meeting, tmp_path))
    assert not leases(tmp_path)
