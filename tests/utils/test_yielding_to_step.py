"""Background work yields the cores to ``step``, and prepares its buffers."""

import threading
from types import SimpleNamespace

import pytest
import torch
from tests.core.learner.bench import Bench
from tests.session.models import ALGORITHM, QUICK, net

import gradientmail as gm
from gradientmail.backend import backend_for
from gradientmail.backend.torch.model import CPU_CHUNK
from gradientmail.core.syncer import publisher
from gradientmail.utils import loop_thread

pytestmark = pytest.mark.usefixtures("patient_sessions")


def session_of(algorithm=ALGORITHM):
    return gm.Session(net(), algorithm=algorithm, mailbox=gm.MemoryMailbox(), callbacks=(), **QUICK)


@pytest.mark.parametrize("steps", [0, 9])
def test_the_loop_sleeps_until_the_step_has_copied(steps):
    bench = Bench(gm.DiLoCo(4, 2, in_flight=1))
    bench.steps(2 + steps)
    bench.sent()
    bench.arrive(0, 1.0, {"me": (2, 8)})
    queued = []
    shared_state = bench.shared_state
    shared_state.wake = lambda: queued.append((len(shared_state.events), len(shared_state.outbox)))
    bench.steps(1)
    assert queued[0] == (1, 1 if steps else 0)


@pytest.mark.parametrize("kind", ["offload", "hash"])
@pytest.mark.parametrize(("copies", "waited"), [(0, 0), (0.03, 0.03), (60, 0.1)])
def test_heavy_work_waits_for_the_step_but_not_for_long(monkeypatch, kind, copies, waited):
    with session_of() as session, monkeypatch.context() as patch:
        thread = session._worker.thread
        shared_state = session._worker.shared_state
        clock = threading.local()
        thread.call(session._worker.syncer.fetcher._snapshot_buffers.prepare())

        def now():
            return getattr(clock, "seconds", 0)

        def sleep(seconds):
            clock.seconds = now() + seconds
            shared_state.is_copying = now() < copies

        patch.setattr(loop_thread, "time", SimpleNamespace(monotonic=now, sleep=sleep))
        shared_state.is_copying = copies > 0
        assert thread.call(getattr(thread, kind)(now)) == pytest.approx(waited, abs=0.005)
        shared_state.is_copying = False


def test_the_next_buffer_is_warm_before_the_delta_is_computed(monkeypatch):
    found = []
    computed = threading.Event()
    make_delta = publisher.make_delta

    def noting(*args, **options):
        found.append(list(session._worker.shared_state.snapshot_buffers))
        computed.set()
        return make_delta(*args, **options)

    monkeypatch.setattr(publisher, "make_delta", noting)
    with session_of() as session:
        session.step(samples=1)
        session.step(samples=1)  # round 0 is due
        assert computed.wait(90)
    assert found == [[1]]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("sizes", [[3], [CPU_CHUNK + 1], [3, CPU_CHUNK + 1, 0, 5]])
def test_small_and_large_tensors_are_carried_over_alike(dtype, sizes):
    def filled(value):
        return {str(i): torch.full((n,), value + i, dtype=dtype) for i, n in enumerate(sizes)}

    model = torch.nn.ParameterList(filled(10).values())
    assert backend_for(model).bind(model).carry_over(filled(20), filled(2), 0.25)
    torch.testing.assert_close(dict(model.state_dict()), filled(22), rtol=0, atol=0)
