"""Background work holds neither memory nor cores longer than it needs them."""

import asyncio
import mmap
import sys
import threading
import weakref

import numpy as np
import pytest
from tests.patterns.waiting import until
from tests.session.models import QUICK

import gradientmail as gm
from gradientmail.backend.numpy.model import NumpyParameters
from gradientmail.core.exchange import layout
from gradientmail.features.scratch import budget, mapped_files
from gradientmail.utils.buffers import BufferPool
from gradientmail.utils.pages import touch


def test_a_merged_snapshot_is_released_while_the_next_one_uploads():
    uploading = threading.Event()
    done = threading.Event()

    class Stuck(gm.MemoryMailbox):
        async def put_if_absent(self, key, data, /):
            gate = uploading if key == layout.round_key(0) else None
            if key == layout.snapshot_key(1, "a"):
                uploading.set()
                gate = done
            while gate and not gate.is_set():  # noqa: ASYNC110
                await asyncio.sleep(0.002)
            return await super().put_if_absent(key, data)

    model = {name: np.zeros(3, np.float32) for name in "ab"}
    with gm.Session(model, Stuck(), algorithm=gm.DiLoCo(2, 2), learner_id="a", **QUICK) as session:
        anchor = weakref.ref(session._worker.shared_state.anchors[0].payload)
        until(lambda: session.step(samples=1) or anchor() is None)
        found = session.rounds_seen, anchor()
        done.set()
    assert found == (0, None)


def test_work_in_the_scratch_folder_pauses_only_while_step_copies(tmp_path, monkeypatch):
    monkeypatch.setattr(budget, "IN_MEMORY", ())
    monkeypatch.setattr(mapped_files, "PIECE_BYTES", 2**16)
    slept = []
    found = {}
    apply = NumpyParameters.apply
    monkeypatch.setattr(mapped_files, "sleep", lambda _: slept.append(threading.get_ident()))

    def pauses():
        files = session._worker.syncer.context.memory._files
        slept.clear()
        files.page_in(files.copy(memoryview(bytes(3 * 2**16))), write=False)
        return slept.count(threading.get_ident())

    def probing(name, function):
        def probe(*arguments, **options):
            found.setdefault(name, pauses())
            return function(*arguments, **options)

        return probe

    model = {"w": np.zeros(3, np.float32)}
    algorithm = gm.DiLoCo(1, 1, overlap_steps=0)
    box = gm.MemoryMailbox()
    with gm.Session(model, box, algorithm=algorithm, scratch=tmp_path, **QUICK) as session:
        shared_state = type(session._worker.shared_state)
        monkeypatch.setattr(NumpyParameters, "apply", probing("commit", apply))
        monkeypatch.setattr(
            NumpyParameters, "capture", probing("snapshot", NumpyParameters.capture)
        )
        monkeypatch.setattr(shared_state, "wait", probing("waiting", shared_state.wait))
        session.step(samples=1)
        found["between"] = pauses()
    assert found == {"snapshot": 6, "waiting": 0, "commit": 6, "between": 0}


def test_pages_are_faulted_in_without_the_interpreters_lock():
    """With a long switch interval, another thread runs only where the lock is released."""
    try:
        mmap.mmap(-1, 1).madvise(23)
    except OSError:
        pytest.skip("needs MADV_POPULATE_WRITE, from Linux 5.14 on")
    ran = []
    interval = sys.getswitchinterval()
    gate = threading.Event()
    other = threading.Thread(target=lambda: ran.append(gate.wait()))
    other.start()
    pools = [BufferPool() for _ in range(100)]
    cold = [pool.take(2**24) for pool in pools]
    sys.setswitchinterval(100)
    try:
        gate.set()
        for buffer in cold:
            if not ran:
                touch(buffer[1:])
        assert ran == [True]
    finally:
        sys.setswitchinterval(interval)
        other.join()
