"""After Ctrl-C at any line of a step, the learner goes on without further news from the loop."""

from itertools import count

import pytest
from tests.node.bench import Bench
from tests.session.test_notebooks import Interrupts

from gradientmail import DiLoCo


def commit(bench):
    bench.arrive(0, 1.0, {"me": (2, 8)})
    return 1


def lost_snapshot(bench):
    bench.handoff.repairs.append((0, 2, ()))
    return 0


def not_finite(bench):
    bench.handoff.repairs.append((0, 2, (bench.fragments[0].specs[0].name,)))
    return 0


def stop_withdrawn(bench):
    bench.handoff.stop_round = 0
    commit(bench)
    bench.steps(1)
    bench.handoff.stop_round = None
    return 1


def alone(learner):
    learner.step(4)


def in_a_group(learner):
    learner.step(4, acts=False)
    if learner.needs_model():
        learner.act()


@pytest.mark.parametrize("step", [alone, in_a_group])
@pytest.mark.parametrize("news", [commit, lost_snapshot, not_finite, stop_withdrawn])
def test_the_next_round_is_published(news, step):
    for line in count(1):
        bench = Bench(DiLoCo(sync_every=4, fragments=2, in_flight=1))
        bench.steps(6)
        bench.sent()
        expected = news(bench)
        bench.handoff.tell()
        try:
            with Interrupts(line):
                step(bench.learner)
            break
        except KeyboardInterrupt:
            step(bench.learner)
            step(bench.learner)
        assert {row[0] for row in bench.sent()} == {expected}, line
        assert not bench.handoff.is_copying, line
    assert line > 50
