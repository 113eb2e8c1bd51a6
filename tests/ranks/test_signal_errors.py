"""A signal handler's error reaches the program of a rank that waits for another."""

import signal
import threading

import pytest
import torch.distributed as dist
from tests.ranks.launch import on_ranks
from tests.ranks.test_leaving import joined

import gradientmail as gm
from gradientmail.ranks.link import Channel
from gradientmail.ranks.part import Order


class Work:
    """A collective that takes a while, and during which a signal comes."""

    def wait(self, *_):
        signal.raise_signal(signal.SIGUSR1)

    def is_completed(self):
        return False


def is_interrupted(folder, kind):
    def handler(*_):
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        raise kind("my limit")

    session = joined(folder)
    if dist.get_rank():
        signal.signal(signal.SIGUSR1, handler)
        finish = Channel._finish

        def interrupted(channel, work, awaited):
            once = iter([Work()] if threading.current_thread() is threading.main_thread() else [])
            channel._wait(lambda: channel._is_done(next(once, work)), awaited)
            finish(channel, work, awaited)

        Channel._finish = interrupted
    try:
        with session:
            for _ in range(100):
                session.step(samples=1)
    except (kind, gm.SessionClosed) as error:
        return type(error)
    return None


@pytest.mark.parametrize("kind", [RuntimeError, TimeoutError])
def test_the_error_keeps_its_class(tmp_path, kind):
    assert on_ranks(2, is_interrupted, tmp_path, kind) == [gm.SessionClosed, kind]


def is_interrupted_after_an_order(folder):
    session, send = joined(folder), Channel.send

    def interrupted(channel, message):
        send(channel, message)
        if isinstance(message, Order) and channel is session._rank.link.training:
            raise ValueError("my limit")

    Channel.send = interrupted
    try:
        with session:
            for _ in range(100):
                session.step(samples=1)
    except (ValueError, gm.SessionClosed) as error:
        return type(error), "my limit" in str(error)
    return None


def test_an_error_between_an_order_and_its_answers_ends_all_ranks(tmp_path):
    ends = on_ranks(2, is_interrupted_after_an_order, tmp_path)
    assert ends == [(ValueError, True), (gm.SessionClosed, True)]
