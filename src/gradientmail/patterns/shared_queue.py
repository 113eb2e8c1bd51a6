"""A queue that nodes share: each unit of work goes to one of them.

A node without a session only claims its units (``claims``). One with a session also records which
of them it has finished, and takes over those of the dead (``ledger``).
"""

import atexit
import os
import queue
import sys
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping
from concurrent.futures import wait
from contextlib import AbstractContextManager, closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import NoReturn, Self, override

from gradientmail.events.reporting import called
from gradientmail.exchange import layout
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.blocking import STOP_SECONDS, Store
from gradientmail.patterns.claims import claim_next, claim_unit
from gradientmail.patterns.ledger import Ledger
from gradientmail.runtime import exiting, open_sessions
from gradientmail.runtime.loop_thread import WAKE_SECONDS
from gradientmail.runtime.open_sessions import OpenSession
from gradientmail.session.arguments import count_of, reopened, store_at, store_in_use

LOAD_SECONDS = 120.0
"""After a block without an error, the program's exit waits this many seconds for a ``load``."""
CLOSE_SECONDS = 5.0
"""The end of a block without an error waits this long for the store, and for a running ``load``."""


def shared_queue[V, T](
    units: Mapping[str, V],
    *,
    mailbox: Mailbox | str | Path,
    learner_id: str,
    load: Callable[[V], T],
    prefetch: int = 8,
) -> "SharedQueue[V, T]":
    """Return a context manager that claims units for this node, loads them, and yields the items.

    Units are claimed one at a time, in the order of the mapping, by whichever node comes first. A
    background thread loads up to ``prefetch`` items ahead.

    Inside a session with this ``learner_id`` and ``mailbox``, a unit is finished when the loop asks
    for the next one. If the node leaves the block or loses its lease, its unfinished units are
    given out again. So the iterator waits at its end while other nodes hold units, unless the
    run's ``quorum_size`` needs this node. It ends once the session is stopping or closed, and the
    unit in hand then stays unfinished.

    Without such a session, the iterator ends when nothing is left to claim. Its units stay claimed,
    and a later node with the same ``learner_id`` gets them all again.

    Args:
        units: maps each unit's id to the argument for ``load``. Ids must be the same on all nodes;
            arguments, such as paths, may differ. An id is given out only once in a run, so give
            each epoch its own ids. In a folder, an id may usually have 255 bytes of UTF-8.
        mailbox: where the run is. While it cannot be reached, claims are retried.
        learner_id: this node's id.
        load: turns a unit's argument into an item. It runs on the background thread, one call at a
            time.
        prefetch: the most units that may be claimed but not yet consumed.

    Raises:
        ValueError, TypeError: an argument is invalid. The message says which one and why.

    If ``load`` or the mailbox fails, the iterator yields the loaded items, then raises the error.

    """
    if not isinstance(units, Mapping):
        raise TypeError(
            "units must be a mapping of ids to the values that are passed to load, not "
            f"{type(units).__name__}"
        )
    for unit in units:
        layout.unit_key(unit)
    if not callable(load):
        raise TypeError(f"load must be a function of one unit's value, not {load!r}")
    learner = layout.check_learner_id(learner_id)
    store = store_in_use(mailbox) or reopened(store_at(mailbox))
    return SharedQueue(dict(units), store, learner, load, count_of("prefetch", prefetch), mailbox)


@dataclass(frozen=True, slots=True)
class _End:
    """Marks the end of the items, with the error that ended them, if any."""

    error: BaseException | None


class SharedQueue[V, T](AbstractContextManager["SharedQueue[V, T]"], Iterator[T]):
    """The result of ``shared_queue``; any number of threads may take items from it."""

    _is_finalizing = staticmethod(sys.is_finalizing)  # by then, a module's globals may be None

    def __init__(
        self,
        units: dict[str, V],
        mailbox: Mailbox,
        learner: str,
        load: Callable[[V], T],
        prefetch: int,
        address: object = None,
    ) -> None:
        """Store the arguments. The threads start in ``__enter__``."""
        self._units = units
        self._address, self._mailbox = address, mailbox
        self._learner = learner
        self._load = load
        self._room = threading.Semaphore(prefetch)
        self._ready: queue.SimpleQueue[tuple[str, T] | _End] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._session: OpenSession | None = None
        self._ledger: Ledger | None = None
        self._in_hand: list[str] = []
        """The units that were yielded since the last request for an item."""
        self._closed = False
        self._process = os.getpid()
        self._store: Store | None = None
        self._thread: threading.Thread | None = None

    @override
    def __enter__(self) -> Self:
        """Begin to claim and to load."""
        if self._store is not None:
            raise RuntimeError(
                "a shared queue can be entered only once; make a new one for each `with` block"
            )
        name = f"gradientmail-queue-{self._learner}"
        mailbox = store_in_use(self._address) or self._mailbox
        self._store = store = Store(mailbox, name)
        self._session = session = _session_of(self._learner, mailbox, self._address)
        if session is not None and session.peers is not None and _is_same(session.store, mailbox):
            self._ledger = Ledger(store, self._units, self._learner, session.peers)
        units = self._claimed(store)
        if session is not None and session.board is not None:
            units = session.board.share(self._units, units, self._has_ended)
        # A daemon, so that a loader that hangs does not keep the process alive.
        self._thread = threading.Thread(
            target=self._fill, args=(units,), name=f"{name}-load", daemon=True
        )
        self._thread.start()
        atexit.register(self._end_at_exit)
        return self

    def _end_at_exit(self) -> None:
        """A generator may keep the queue open, and its loader running, until the program ends."""
        self.__exit__(SystemExit, None, None)

    @override
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Free the unfinished units, and end the threads. It waits only a limited time."""
        if self._is_finalizing():  # a generator has kept the queue open, and its threads are frozen
            return
        if self._store is None or self._thread is None or self._process != os.getpid():
            return
        atexit.unregister(self._end_at_exit)
        with self._lock:
            was_closed, self._closed = self._closed, True
        self._room.release()
        self._ready.put(_End(None))  # wakes a thread that waits for an item
        seconds = CLOSE_SECONDS if kind is None else STOP_SECONDS
        try:
            try:
                if self._ledger is not None and not was_closed:
                    with suppress(Exception):  # the end of the lease frees the units too
                        self._store.call(self._ledger.leave(), seconds)
            finally:
                self._store.stop()
            self._thread.join(seconds)
        finally:
            exiting.stop(self._thread, seconds=LOAD_SECONDS if kind is None else CLOSE_SECONDS)

    @override
    def __next__(self) -> T:
        """Count the last item as finished; wait for the next one and take it."""
        self._check_usable()
        if self._session is not None and self._session.is_stopping():
            raise StopIteration  # the loop may have broken off its unit
        with self._lock:
            finished, self._in_hand = self._in_hand, list[str]()
            if finished and self._ledger is not None and not self._closed:
                self._ledger.finish(finished)
        outcome = None
        while outcome is None:
            if self._ledger is not None and self._ready.empty():
                self._ledger.idle()
            with suppress(queue.Empty):
                outcome = self._ready.get(timeout=WAKE_SECONDS)
        if isinstance(outcome, _End):
            self._ready.put(outcome)  # for the next call
            self._check_usable()
            if outcome.error is None:
                raise StopIteration
            raise outcome.error
        self._room.release()
        with self._lock:
            self._in_hand.append(outcome[0])
        return outcome[1]

    def _check_usable(self) -> None:
        if self._process != os.getpid():
            raise RuntimeError(
                "a shared queue cannot be read in a child made by fork, where its threads do not "
                "run; make it there, with another learner_id, or read it in the parent"
            )
        if self._store is None:
            raise RuntimeError(
                "this shared queue is not open yet; take items inside its `with` block"
            )
        if self._closed:
            raise RuntimeError("this shared queue is closed; take items inside its `with` block")

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a shared queue cannot be copied or sent to another process; make one there, with "
            "another learner_id"
        )

    # The background thread

    def _fill(self, units: Generator[str]) -> None:
        error: BaseException | None = None
        try:
            with closing(units):
                for loaded in self._items(units):
                    self._ready.put(loaded)
                    del loaded
        except BaseException as raised:
            error = raised
        self._ready.put(_End(error))

    def _items(self, units: Iterator[str]) -> Iterator[tuple[str, T]]:
        """Load the units. A ``StopIteration`` from ``load`` becomes a ``RuntimeError``."""
        self._room.acquire()
        for unit in units:
            yield unit, self._load(self._units[unit])
            self._room.acquire()

    def _claimed(self, store: Store) -> Generator[str]:
        """Claim a unit whenever one is asked for."""
        claim = partial(claim_unit, store.mailbox, store.clock, learner=self._learner)
        plain = partial(claim_next, store.mailbox, deque(self._units), self._learner, claim)
        while True:
            with self._lock:  # never submit to a loop that ``__exit__`` is stopping
                if self._has_ended():
                    return
                claiming = store.submit(plain() if self._ledger is None else self._ledger.next())
            while not (claiming.done() or self._has_ended()):
                wait([claiming], WAKE_SECONDS)
            if self._has_ended() or (unit := claiming.result()) is None:
                return
            yield unit

    def _has_ended(self) -> bool:
        """Whether to give out no more units. A first rank knows it before ``stopping`` is true."""
        if self._closed or (session := self._session) is None:
            return self._closed
        return session.is_stopping() or (session.peers is not None and session.peers.is_ending())


def _session_of(learner: str, mailbox: Mailbox, address: object) -> OpenSession | None:
    """The open session of this learner in this mailbox.

    Only a group's first rank has a mailbox to compare, so any group with this id will do otherwise.
    """
    own = [one for one in open_sessions.all_open() if one.learner_id == learner]
    here = [one for one in own if _is_same(one.store, mailbox) or one.address == address]
    return next(iter(here or [one for one in own if one.board is not None]), None)


def _is_same(store: object, mailbox: Mailbox) -> bool:
    return store is mailbox or called(store) == called(mailbox) != ""
