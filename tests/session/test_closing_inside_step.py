"""A signal handler may close the session at any line of ``step`` or of a checkpoint's calls."""

from contextlib import suppress
from functools import partial

import numpy as np
import pytest
from tests.session.test_notebooks import Interrupts

import gradientmail as gm
from gradientmail.utils.buffers import BufferPool, is_inside_take


class Handles(Interrupts):
    """Calls ``handler`` instead of raising."""

    def __init__(self, at, handler):
        super().__init__(at)
        self.handler = handler

    def _line(self, frame, event, arg):
        try:
            super()._line(frame, event, arg)
        except KeyboardInterrupt:
            self.handler()
        return self._line


def close_unless_allocating(session):
    """Inside an allocation ``close`` refuses, and the ``with`` block closes after the step."""
    if is_inside_take():
        with pytest.raises(RuntimeError, match="set a flag"):
            session.close()
    else:
        session.close()


@pytest.mark.parametrize(("overlap_steps", "stride"), [(0, 17), (1, 19)])
@pytest.mark.one_case
def test_the_model_ends_as_the_newest_commit(overlap_steps, stride):
    algorithm = gm.DiLoCo(1, 1, overlap_steps=overlap_steps, flush_on_close=True)
    for line in range(25, 10_000, stride):  # before the step is counted, the weights would stay
        model = {"w": np.zeros(2, np.float32)}
        box = gm.MemoryMailbox()
        with (
            gm.Session(model, box, algorithm=algorithm, poll_interval=0.002) as session,
            Handles(line, partial(close_unless_allocating, session)) as signal,
        ):
            while signal.left > 0 and session._worker.learner.rounds_seen < 0:
                model["w"] += 1
                session._worker.learner.step(1)
        newest = {"w": np.zeros(2, np.float32)}
        gm.align(newest, box)
        assert model["w"].tolist() == newest["w"].tolist(), line
        assert session._worker.shared_state.anchors == [], line
        if signal.left > 0:
            break
    assert line > 200


@pytest.mark.parametrize("line", [*range(1, 6), 20, *range(58, 400, 57)])
def test_closing_inside_close_ends_the_session_once_and_cleanly(line):
    model = {"w": np.zeros(2, np.float32)}
    heard = []
    options = {"algorithm": gm.DiLoCo(1, 1, outer_lr=1), "callbacks": [heard.append]}
    session = gm.Session(model, gm.MemoryMailbox(), poll_interval=0.002, **options)
    model["w"] += 1
    session.step(samples=1)
    with Handles(line, session.close):
        session.close()
    assert model["w"].tolist() == [1, 1]
    assert [event.clean for event in heard if isinstance(event, gm.events.Closed)] == [True]


def test_closing_while_the_pool_is_locked_is_refused(monkeypatch):
    model = {"w": np.zeros(2**16, np.float32)}
    with gm.Session(model, gm.MemoryMailbox()) as session:
        pool = BufferPool()  # with the session's own pool, a failure would be a deadlock
        monkeypatch.setattr(pool, "_collect_returned", session.close)
        with pytest.raises(RuntimeError, match="set a flag"):
            pool.take(2**16)


def after_three_steps(box, **options):
    """A session whose model is all 3, and whose commit is all 0."""
    model = {name: np.zeros(2, np.float32) for name in "ab"}
    algorithm = gm.DiLoCo(100, 2, **options)
    session = gm.Session(model, box, algorithm=algorithm, poll_interval=0.002, callbacks=[])
    for _ in range(3):
        for name in model:
            model[name] += 1
        session.step(samples=1)
    return model, session


@pytest.mark.parametrize("saves_first", [False, True])
@pytest.mark.one_case
def test_a_state_saved_while_closing_is_correct_or_refused(saves_first):
    def handle():
        states.extend([session.state_dict()] if saves_first else [])
        close_unless_allocating(session)

    for line in range(1, 10_000, 5):
        states = []
        (_, session) = after_three_steps(gm.MemoryMailbox())
        with session, Handles(line, handle) as signal, suppress(gm.SessionClosed):
            states.append(session.state_dict())
        for state in states:
            assert [array[0] for array in state["parameters"].values()] == [3, 3], line
        if signal.left > 0:
            assert line > 50
            return


@pytest.mark.parametrize("flush", [False, True])
@pytest.mark.full_size
def test_loading_a_state_does_not_overwrite_the_last_commit(flush):
    for line in range(1, 10_000, 11):
        box = gm.MemoryMailbox()
        model, session = after_three_steps(box, flush_on_close=flush)
        state = session.state_dict()
        with (
            gm.Session(model, box, poll_interval=0.002, callbacks=[]) as session,
            Handles(line, partial(close_unless_allocating, session)) as signal,
            suppress(gm.SessionClosed),
        ):
            session.load_state_dict(state)
        newest = {name: np.zeros(2, np.float32) for name in model}
        gm.align(newest, box)
        assert [array[0] for array in model.values()] == [array[0] for array in newest.values()], (
            line
        )
        if signal.left > 0:
            assert line > 50
            return
