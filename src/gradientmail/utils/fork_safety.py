"""Keeps a fork from hanging the child or its parent.

A fork copies memory and one thread. A lock that another thread held at that moment stays held in
the child forever, and the data that it protects may be half changed. A DataLoader worker, for
example, would hang when it first takes a buffer. So the forking thread acquires all of these locks
before the fork, and releases them afterward in both parent and child. ``logging`` does the same.
"""

import os
import select
import threading
from contextlib import suppress
from pathlib import Path
from weakref import WeakSet

_locks: "WeakSet[threading.Lock]" = WeakSet()
_forking = threading.Lock()
_held: list[threading.Lock] = []


def lock_over_forks() -> threading.Lock:
    """A new lock that is always free in a forked child.

    Hold it only briefly, and take no other lock while holding it.
    """
    lock = threading.Lock()
    with _forking:
        _locks.add(lock)
    return lock


def unshare_epolls() -> None:
    """In a forked child, replace the inherited epoll instances by empty ones.

    Linux shares them with the parent. If the child added a socket to one, the parent's event loop
    would get that socket's events, and could hang or crash.
    """
    for path in list(Path("/proc/self/fd").glob("*")):
        with suppress(OSError):  # the listing's own descriptor is closed by now
            if path.readlink().name == "anon_inode:[eventpoll]":
                with select.epoll() as empty:
                    os.dup2(empty.fileno(), int(path.name), inheritable=False)


def _acquire_all() -> None:
    _forking.acquire()
    for lock in tuple(_locks):
        lock.acquire()
        _held.append(lock)


def _release_all() -> None:
    while _held:
        _held.pop().release()
    _forking.release()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_acquire_all, after_in_parent=_release_all, after_in_child=_release_all
    )
