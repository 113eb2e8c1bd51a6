"""A signal at any point of a step leaves a usable model, and a learner that goes on."""

import sys
from itertools import count

import pytest
import torch
from tests.core.learner.bench import Bench
from tests.session.test_notebooks import Interrupts

from gradientmail import DiLoCo
from gradientmail.backend import backend_for
from gradientmail.core.learner.shared_state import Repair


def commit(bench):
    bench.arrive(0, 1.0, {"me": (2, 8)})
    return 1


def lost_snapshot(bench):
    bench.shared_state.repairs.append(Repair(0, 2, ()))
    return 0


def not_finite(bench):
    bench.shared_state.repairs.append(Repair(0, 2, (bench.fragments[0].specs[0].name,)))
    return 0


def stop_withdrawn(bench):
    bench.shared_state.job.stop_round = 0
    commit(bench)
    bench.steps(1)
    bench.shared_state.job.stop_round = None
    return 1


def alone(learner):
    learner.step(4)


def in_a_group(learner):
    learner.step(4, acts=False)
    if learner.needs_model():
        learner.act()


@pytest.mark.parametrize("step", [alone, in_a_group])
@pytest.mark.parametrize("news", [commit, lost_snapshot, not_finite, stop_withdrawn])
@pytest.mark.one_case
def test_the_next_round_is_published_after_an_interrupt_at_any_line(news, step, sized):
    for line in count(1, sized(3, 1)):
        bench = Bench(DiLoCo(sync_every=4, fragments=2, in_flight=1))
        bench.steps(6)
        bench.sent()
        expected = news(bench)
        bench.shared_state.notify_learner()
        try:
            with Interrupts(line):
                step(bench.learner)
            break
        except KeyboardInterrupt:
            step(bench.learner)
            step(bench.learner)
        assert {row[0] for row in bench.sent()} == {expected}, line
        assert not bench.shared_state.is_copying, line
    assert line > 50


@pytest.mark.parametrize("size", [3, 100_000])
def test_a_signal_handler_finds_usable_weights_while_steps_are_carried_over(size):
    weight, new, origin = (torch.full((size,), value) for value in (10.0, 20.0, 8.0))
    model = torch.nn.ParameterList([weight])
    seen = set()
    parameters = backend_for(model).bind(model)
    sys.setprofile(lambda *_: seen.add(float(weight[0])))  # around calls, as handlers run
    try:
        parameters.carry_over({"0": new}, {"0": origin}, 0.5)
    finally:
        sys.setprofile(None)
    assert seen == {10, 21}
