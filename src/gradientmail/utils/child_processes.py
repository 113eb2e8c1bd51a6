"""Lets ``DataLoader`` workers outlive the signals of ``stop_on``, unless their parent sends them.

Schedulers signal every process of a job, and a ``DataLoader`` raises when a worker dies. A worker
cannot simply ignore SIGTERM: at exit, its parent sends that signal and waits. So the worker blocks
the signals, and one thread looks at their sender. That needs ``sigtimedwait``, which macOS lacks.

A worker is a daemonic child of ``multiprocessing``. Nothing would end any other child.

A ``worker_init_fn`` would run too late in a spawned worker, whose other threads can already receive
the signal.
"""

import multiprocessing
import os
import signal
import threading
from multiprocessing import resource_tracker, util
from multiprocessing.context import SpawnContext, SpawnProcess
from multiprocessing.process import BaseProcess

_shielded: dict[object, frozenset[int]] = {}
"""The signals that new workers outlive, by who has asked for it."""


def shield(owner: object, numbers: frozenset[int]) -> None:
    """Let workers outlive these signals, if they start before ``release(owner)``."""
    if numbers and hasattr(signal, "sigtimedwait"):
        _shielded[owner] = numbers


def release(owner: object) -> None:
    """Undo ``shield`` for workers that start from now on."""
    _shielded.pop(owner, None)


def spawn_context() -> SpawnContext:
    """Like ``multiprocessing.get_context("spawn")``, but workers outlive signals of ``stop_on``.

    Pass it to a ``DataLoader`` as ``multiprocessing_context``. It protects the workers that start
    while the session is open, on Linux. Forked workers are protected without it.
    """
    return _Context()


class _ShieldedProcess(SpawnProcess):
    """A spawned worker process that starts with the signals of ``stop_on`` blocked.

    Blocking them in ``run`` is too late: by then, imports have started threads that take them.
    """

    _numbers = frozenset[int]()

    def start(self) -> None:
        self._numbers = _signals_for(self)
        resource_tracker.ensure_running()  # its start unblocks SIGTERM
        before = signal.pthread_sigmask(signal.SIG_BLOCK, self._numbers)
        try:
            super().start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def run(self) -> None:
        _obey_only_parent(self._numbers)
        super().run()


class _Context(SpawnContext):
    Process = _ShieldedProcess


def _signals_for(child: BaseProcess) -> frozenset[int]:
    if not child.daemon:
        return frozenset()
    return frozenset[int]().union(*_shielded.values())


def _obey_only_parent(numbers: frozenset[int]) -> None:
    parent = multiprocessing.parent_process()
    if numbers and parent is not None:
        signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
        threading.Thread(target=_watch, args=(parent, numbers), daemon=True).start()


def _watch(parent: BaseProcess, numbers: frozenset[int]) -> None:
    """Exit on the parent's signal. After any other, also exit once the parent is gone."""
    received = signal.sigwaitinfo(numbers)
    while parent.is_alive() and (received is None or received.si_pid != parent.pid):
        received = signal.sigtimedwait(numbers, 1.0)
    os._exit(0)  # a DataLoader reports any other status as a crash


def _after_fork(_: object) -> None:
    _obey_only_parent(_signals_for(multiprocessing.current_process()))


# ``os.register_at_fork`` would also block the signals in programs started with a ``preexec_fn``.
util.register_after_fork(_after_fork, _after_fork)
