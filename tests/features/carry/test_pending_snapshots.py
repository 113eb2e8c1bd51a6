"""A commit can merge a snapshot that a node's earlier process has left behind."""

from types import SimpleNamespace

import pytest
from tests.core.learner.bench import Bench

import gradientmail as gm
from gradientmail.features.carry.loader import Carry
from gradientmail.node.records import ExtendedParticipant
from gradientmail.utils.clock import at_once


@pytest.mark.parametrize("resumed_at", [0, 40])
def test_the_new_process_keeps_its_steps_unless_a_checkpoint_may_repeat_them(resumed_at):
    bench = Bench(gm.DiLoCo(4, 1))
    state = bench.shared_state
    state.counts.resumed_at = resumed_at
    (anchor,) = state.anchors
    state.job.process = 2
    poller = SimpleNamespace(next_round=0)
    context = SimpleNamespace(run=bench.run, poller=poller, memory=None, learner="me")
    pending = Carry(context, state.job, state.outage, 0.5)
    snapshot = SimpleNamespace(fragment=0, round=0, local_step=4, anchor=anchor, final=False)
    at_once(pending.hold(snapshot))
    left_behind = ExtendedParticipant("me", 60, 3, 3, 3.0, counter=(1, 60))
    commit = SimpleNamespace(fragment=0, round=0, part_of=lambda _: left_behind)
    origin = pending.stage([commit], lambda arrays: arrays)
    if resumed_at:
        assert origin is None
    else:
        assert (origin.staged, origin.steps) == (anchor.arrays, 0)


def test_all_steps_of_a_restart_count_even_if_they_pass_the_earlier_process():
    left_behind = ExtendedParticipant("me", 68, 16, 16, 16.0, counter=(1, 68))
    restarted = ExtendedParticipant("me", 101, 101, 101, 101.0, counter=(2, 101), adds=101)
    assert restarted.samples_since(left_behind) == 101
