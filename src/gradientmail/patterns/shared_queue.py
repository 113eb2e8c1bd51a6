"""A queue that nodes share: each unit of work goes to one of them.

This module has the iterator and its threads. ``ledger.py`` has the protocol in the mailbox.
"""

import atexit
import os
import queue
import sys
import threading
from collections.abc import Callable, Collection, Coroutine, Generator, Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, closing, suppress
from dataclasses import dataclass
from itertools import chain, islice
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn, Self, override

from gradientmail.core.exchange import node_ids
from gradientmail.features.queues.keys import unit_key
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.blocking import STOP_SECONDS, BlockingMailbox
from gradientmail.node.arguments import reopened, store_at, store_in_use
from gradientmail.patterns.fleet import Fleet
from gradientmail.patterns.ledger import Ledger
from gradientmail.utils import exiting, open_sessions
from gradientmail.utils.checks import count_of
from gradientmail.utils.loop_thread import WAKE_SECONDS
from gradientmail.utils.open_sessions import OpenSession, Peers, RankBroadcast

CLOSED = "this shared queue is closed; take items inside its `with` block"
LOAD_SECONDS = 120.0
"""After a block without an error, the program's exit waits this many seconds for a ``load``."""
CLOSE_SECONDS = 5.0
"""The end of a block without an error waits this long for the store, and for a running ``load``."""
START_SECONDS = 2.0
"""A prefetched unit is yielded anyway if the store has not confirmed it in this many seconds."""
FLUSH_SECONDS = 0.05
"""A training thread that waits at the queue's end looks for commits this often."""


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

    If a session of this process or of its parent uses ``mailbox``, the units are only lent to that
    node. The session may open after the queue. A unit is finished when the loop has asked for the
    next one, and its steps have reached commits. If the node leaves or loses its lease, its other
    units are given out again. At its end, the iterator takes what others have only prefetched, and
    waits in case one of them dies. It ends once a session of this process is stopping.

    If no session ever opens, the iterator ends when nothing is left to claim. Its units stay
    claimed, and a later node with the same ``learner_id`` gets them all again.

    Args:
        units: maps each unit's id to the argument for ``load``. Ids must be the same on all nodes;
            arguments, such as paths, may differ. An id is given out only once in a run, so give
            each epoch its own ids. In a folder, an id may usually have 255 bytes of UTF-8.
        mailbox: where the run is. While it cannot be reached, claims are retried.
        learner_id: this node's id. Each worker process of a data loader needs an id of its own.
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
        unit_key(unit)  # raises for a wrong id
    if not callable(load):
        raise TypeError(f"load must be a function of one unit's value, not {load!r}")
    learner = node_ids.learner_id_of(learner_id)
    store = store_in_use(mailbox) or reopened(store_at(mailbox))
    return SharedQueue(dict(units), store, learner, load, count_of("prefetch", prefetch), mailbox)


@dataclass(frozen=True, slots=True)
class _End:
    """Marks the end of the items, with the error that ended them, if any."""

    error: BaseException | None


class SharedQueue[V, T](AbstractContextManager["SharedQueue[V, T]"], Iterator[T]):
    """The result of ``shared_queue``; any number of threads may take items from it."""

    _is_finalizing = staticmethod(sys.is_finalizing)  # by then, a module's globals may be None
    _ledger: Ledger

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
        self._address = address
        self._mailbox = mailbox
        self._learner = learner
        self._load = load
        self._free_slots = threading.Semaphore(prefetch)
        self._ready: queue.SimpleQueue[tuple[str, T] | _End] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._session: OpenSession | None = None
        """The session that the queue was opened in, or a group's. The queue ends with it."""
        self._asked = threading.Semaphore(0)
        """Released for each item that is asked for."""
        self._is_patient = False
        """Whether the thread that waits for an item can publish its node's steps meanwhile."""
        self._late_start: Future[bool] | None = None
        """The last start of a unit that the store did not confirm in time."""
        self._group: _Group | None = None
        self._read_in: OpenSession | None = None
        """The session that was open at the last request for an item."""
        self._in_hand: list[str] = []
        """The units that were yielded since the last request for an item."""
        self._closed = False
        self._process_id = os.getpid()
        self._store: BlockingMailbox | None = None
        self._thread: threading.Thread | None = None

    @override
    def __enter__(self) -> Self:
        """Begin to claim and to load."""
        if self._store is not None:
            raise RuntimeError(
                "a shared queue can be entered only once; make a new one for each `with` block"
            )
        name = f"gradientmail-queue-{self._learner}"
        self._mailbox = store_in_use(self._address) or self._mailbox
        store = BlockingMailbox(self._mailbox, name)
        self._store = store
        self._opened_on = threading.current_thread()
        session = self._find_session()
        if session and session.learner_id == self._learner:
            self._session = session
        fleet = Fleet(store, self._learner, self._find_session)
        self._ledger = Ledger(store, self._units, self._learner, fleet)
        self._join_group(session)
        store.submit(self._ledger.seek_node())
        # A daemon, so that a loader that hangs does not keep the process alive.
        self._thread = threading.Thread(
            target=self._fill, args=(self._units_to_load(),), name=f"{name}-load", daemon=True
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
        if self._store is None or self._thread is None or self._process_id != os.getpid():
            return
        atexit.unregister(self._end_at_exit)
        with self._lock:
            was_closed = self._closed
            self._closed = True
        self._free_slots.release()
        self._asked.release()
        self._ready.put(_End(None))  # wakes a thread that waits for an item
        seconds = CLOSE_SECONDS if kind is None else STOP_SECONDS
        try:
            try:
                if self._group is not None:
                    self._group.close()
                if not was_closed:
                    with suppress(Exception):  # the end of the lease frees the units too
                        self._store.call(self._ledger.leave(failed=kind is not None), seconds)
            finally:
                self._store.stop()
            self._thread.join(seconds)
        finally:
            exiting.stop(self._thread, seconds=LOAD_SECONDS if kind is None else CLOSE_SECONDS)

    @override
    def __next__(self) -> T:
        """Count the last item as read; wait for the next one and take it."""
        self._check_usable()
        session = self._find_session()
        if session and session.is_stopping():
            raise StopIteration  # the loop may have broken off its unit
        self._join_group(session)
        if self._group is not None and not self._group.leads:
            return self._follow_first_rank(self._group)
        peers = None
        if session and session.thread is threading.current_thread():
            peers = session.peers if _is_same_mailbox(session.store, self._mailbox) else None
        self._finish(session, peers)
        yielded_unit = None
        try:
            unit, item = self._take(peers)
            while not self._start(unit):
                self._submit(self._ledger.forget(unit))
                unit, item = self._take(peers)
            with self._lock:
                yielded_unit = unit
                self._in_hand.append(unit)
            return item
        finally:
            if self._group is not None:
                self._group.lead(yielded_unit)

    def _follow_first_rank(self, group: "_Group") -> T:
        """Return the item that the first rank yields, and drop those that it has passed over."""
        wanted = group.follow()
        while True:
            unit, item = self._take(None)
            if unit == wanted:
                return item

    def _finish(self, session: OpenSession | None, peers: Peers | None) -> None:
        """Pass the units in hand to the session: directly if there are ``peers``."""
        with self._lock:
            read = self._in_hand
            self._in_hand = list[str]()
            read_in = self._read_in
            self._read_in = session
        for unit in read:
            if read_in not in (None, session):  # that session has closed in the middle of the unit
                self._submit(self._ledger.forget(unit))
            elif peers is not None:
                marker = self._ledger.finish(unit, report=False)
                peers.has_read(marker)
            else:
                self._ledger.finish(unit, report=True)
                self._submit(self._ledger.report())

    def _take(self, peers: Peers | None) -> tuple[str, T]:
        """Wait for a loaded unit. At the queue's end, publish the node's steps meanwhile."""
        idle = peers.idle if peers else None
        outcome = None
        self._is_patient = idle is not None
        self._asked.release()
        try:
            while outcome is None:
                with suppress(queue.Empty):
                    outcome = self._ready.get(timeout=FLUSH_SECONDS)
                if idle and outcome is None and self._ledger.is_waiting:
                    idle(self._ledger.reader)
        finally:
            if idle:
                idle(None)
        if isinstance(outcome, _End):
            self._ready.put(outcome)  # for the next call
            self._check_usable()
            raise outcome.error or StopIteration
        self._free_slots.release()
        return outcome

    def _start(self, unit: str) -> bool:
        """Start a unit; False if another node has taken it. An outage must not hold up training."""
        is_late = self._late_start is not None and not self._late_start.done()
        starting = self._submit(self._ledger.start(unit))
        wait([starting], 0 if is_late else START_SECONDS)
        if not starting.done():
            self._late_start = starting
            return True
        return starting.cancelled() or starting.exception() is not None or starting.result()

    def _submit[R](self, work: Coroutine[Any, Any, R]) -> Future[R]:
        with self._lock:  # never submit to an event loop that ``__exit__`` is stopping
            if self._store is not None and not self._closed:
                return self._store.submit(work)
        work.close()
        raise RuntimeError(CLOSED)

    def _find_session(self) -> OpenSession | None:
        """The session that trains on the units: the one with this id, or else one in this mailbox.

        Only a group's first rank has a mailbox to compare, so any group with this id will do.
        """
        if self._session is not None:
            return self._session
        sessions = open_sessions.all_open()
        in_mailbox = [session for session in sessions if self._shares_mailbox_with(session)]
        groups = [session for session in sessions if session.broadcast is not None]
        for session in in_mailbox + groups:
            if session.learner_id == self._learner:
                return session
        for session in in_mailbox:
            if session.thread in (self._opened_on, threading.main_thread()):
                return session
        return None

    def _shares_mailbox_with(self, session: OpenSession) -> bool:
        store = session.store or session.address
        return _is_same_mailbox(store, self._mailbox) or session.address == self._address

    def _join_group(self, session: OpenSession | None) -> None:
        """If the queue has a group's id, only the first rank claims from now on."""
        if (
            session
            and session.broadcast
            and session.learner_id == self._learner
            and not self._group
        ):
            self._session = session
            leads = session.peers is not None
            self._group = _Group(session.broadcast, self._units, self._has_ended, leads=leads)
            if not leads:
                self._submit(self._ledger.leave(failed=False))

    def _check_usable(self) -> None:
        if self._process_id != os.getpid():
            raise RuntimeError(
                "a shared queue cannot be read in a child made by fork, where its threads do not "
                "run; make it there, with another learner_id, or read it in the parent"
            )
        if self._store is None:
            raise RuntimeError(
                "this shared queue is not open yet; take items inside its `with` block"
            )
        if self._closed:
            raise RuntimeError(CLOSED)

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
        self._free_slots.acquire()
        for unit in units:
            yield unit, self._load(self._units[unit])
            self._free_slots.acquire()

    def _units_to_load(self) -> Generator[str]:
        """Yield the units to load: in a group the first rank's, including its earlier ones."""
        claims = self._claims()
        early: list[str] = []
        while self._group is None:
            unit = next(claims, None)
            if unit is None:
                break
            early.append(unit)
            yield unit
        group = self._group
        if group is not None:
            already_loaded = len(early) if group.leads else 0
            with closing(group.share(chain(early, claims))) as units:
                yield from islice(units, already_loaded, None)

    def _claims(self) -> Iterator[str]:
        """Claim units. Turn to those of others only when the loop has none left to work on."""
        ahead = 0  # the claims that no request for an item has matched yet
        while True:
            ahead += 1
            unit = self._wait_for_claim(self._ledger.next())
            if unit is None:
                while ahead and not self._has_ended():
                    if self._asked.acquire(timeout=WAKE_SECONDS):
                        ahead -= 1
                unit = self._wait_for_claim(self._ledger.last(patient=self._is_patient))
            if unit is None:
                return
            yield unit

    def _wait_for_claim(self, claim: Coroutine[Any, Any, str | None]) -> str | None:
        if self._has_ended():
            claim.close()
            return None
        claiming = self._submit(claim)
        while not (claiming.done() or self._has_ended()):
            wait([claiming], WAKE_SECONDS)
        return None if self._has_ended() else claiming.result()

    def _has_ended(self) -> bool:
        """Whether to give out no more units. A first rank knows it before ``stopping`` is true."""
        if self._closed:
            return True
        session = self._find_session()
        if session is None:
            return self._closed
        if session.peers is not None and session.peers.is_ending():
            return True
        return session is self._session and session.is_stopping()


class _Group:
    """Broadcasts a queue's units from a node's first rank, so that all ranks yield the same."""

    def __init__(
        self,
        broadcast: RankBroadcast,
        ids: Collection[str],
        has_ended: Callable[[], bool],
        *,
        leads: bool,
    ) -> None:
        self.leads = leads
        self._unit: str | None = ""
        self._yielded = broadcast.share(ids, iter(lambda: self._unit, None), has_ended)
        self._claimed: list[Iterator[str]] = []
        self._loaded = broadcast.share(ids, chain.from_iterable(self._claimed), has_ended)
        if leads:
            self.lead("")  # shows the others that the queue is open

    def share(self, claimed: Iterator[str]) -> Generator[str]:
        """Return the units to load on any rank: those that the first rank has ``claimed``."""
        self._claimed.append(claimed)
        return self._loaded

    def lead(self, unit: str | None) -> None:
        """Tell the other ranks which unit the first one yields; None ends the queue."""
        self._unit = unit
        next(self._yielded, None)

    def follow(self) -> str | None:
        """Wait for the unit that the first rank yields next; None at the queue's end."""
        return next(filter(None, self._yielded), None)

    def close(self) -> None:
        if self.leads:
            self.lead(None)


def _is_same_mailbox(store: object, mailbox: Mailbox) -> bool:
    return store is mailbox or repr(store) == repr(mailbox)
