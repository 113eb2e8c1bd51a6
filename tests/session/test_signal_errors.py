"""An error that a signal handler raises reaches the program, wherever the library was."""

import asyncio
import queue
import signal
import sys
import threading
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import gradientmail as gm
from gradientmail.backend.torch import untrained
from gradientmail.handoff import Handoff
from gradientmail.runtime.signals import ignoring


class Preempted(Exception):
    pass


@pytest.fixture
def on_signal():
    before = signal.getsignal(signal.SIGUSR1)
    yield partial(signal.signal, signal.SIGUSR1)
    signal.signal(signal.SIGUSR1, before)


def raising(error):
    def handler(*_):
        raise error

    return handler


def send(*_):
    signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)


def unnamed(number, frame):
    del number, frame
    raise Preempted


def once(note, number, frame):
    signal.signal(number, signal.SIG_IGN)
    raising(Preempted(note))()


@pytest.mark.parametrize("handler", [raising(Preempted), unnamed, partial(once, "spot")])
def test_a_handlers_error_is_told_from_others(on_signal, handler):
    on_signal(handler)
    with pytest.raises(Preempted), ignoring(Exception):
        send()
    with ignoring(Exception):
        raise Preempted
    with pytest.raises(KeyError), ignoring(OSError):
        raise KeyError


def test_a_time_limit_ends_the_wait_for_a_store(on_signal):
    class Slow(gm.MemoryMailbox):
        async def get(self, key):
            if not sent:
                sent.append(key)
                await asyncio.sleep(0.05)  # so that the main thread waits
                send()
                await asyncio.sleep(2)
            return await super().get(key)

    sent = []
    on_signal(raising(TimeoutError("my limit")))
    with pytest.raises(TimeoutError, match="my limit"):
        gm.align({"w": np.ones(2, "f")}, Slow())


def test_a_time_limit_ends_the_wait_for_the_newest_commit(on_signal):
    async def bring_newest():
        await asyncio.sleep(0.05)
        send()
        await asyncio.sleep(2)

    session = gm.Session({"w": np.ones(2, "f")}, gm.MemoryMailbox())
    session._host.node.courier.bring_newest = bring_newest
    on_signal(raising(TimeoutError("my limit")))
    with pytest.raises(TimeoutError, match="my limit"):
        session.close()


def test_a_signal_while_frozen_tensors_are_read(on_signal, monkeypatch):
    model = torch.nn.Linear(2, 2)
    model.bias.requires_grad = False
    monkeypatch.setattr(untrained, "_patterns", send)
    on_signal(raising(Preempted))
    with pytest.raises(Preempted), gm.Session(model, gm.MemoryMailbox()):
        pass


@pytest.mark.parametrize("error", [SystemExit, Preempted])
def test_a_signal_during_a_callback_on_the_training_thread(on_signal, error):
    def callback(event):
        if isinstance(event, gm.events.Closed):
            send()

    session = gm.Session({"w": np.ones(2, "f")}, gm.MemoryMailbox(), callbacks=[callback])
    on_signal(raising(error))
    with pytest.raises(error):
        session.close()


@pytest.mark.parametrize("kind", [TimeoutError, RuntimeError])
@pytest.mark.parametrize(
    ("call", "inside"),
    [
        ("send", "step"),
        ("send", "submit"),
        ("start", "reported_if_overdue"),
        ("start", "_make_host"),
        ("warn_about_model", "_begin"),
    ],
)
def test_a_signal_as_a_thread_is_started_or_woken(on_signal, tmp_path, kind, call, inside):
    def timing(frame, event, function):
        name = function.__name__ if event == "c_return" else frame.f_code.co_name
        if event.endswith("return") and name == call:
            while frame and frame.f_code.co_name != inside:
                frame = frame.f_back
            if frame:
                sys.setprofile(None)
                send()

    def program():
        sys.setprofile(timing)
        with gm.Session({"w": np.ones(2, "f")}, tmp_path, algorithm=gm.DiLoCo(1)) as session:
            session.step(samples=1)

    on_signal(raising(kind("my limit")))
    try:
        with pytest.raises(kind, match="my limit"):
            program()
    finally:
        sys.setprofile(None)
    assert not list(tmp_path.glob("leases/*/*"))


def test_a_handlers_empty_queue_is_no_end_of_a_wait(on_signal):
    on_signal(raising(queue.Empty))
    waiting = SimpleNamespace(news=False, _bell=SimpleNamespace(get=lambda **_: send()))
    with pytest.raises(queue.Empty):
        Handoff.wait(waiting, 1)
