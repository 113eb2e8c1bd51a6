"""A queue that nodes share: each unit of work goes to one of them.

A node claims a unit by creating ``units/{unit}`` with its learner id as the body. Claims are never
removed, so a node that restarts with the same id gets its units again.
"""

import asyncio
import atexit
import os
import queue
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import NoReturn, Self, override

from gradientmail.clock import Clock
from gradientmail.errors import ProtocolError
from gradientmail.exchange import layout
from gradientmail.mailbox.base import Mailbox, get_at_most
from gradientmail.mailbox.blocking import STOP_SECONDS, Store
from gradientmail.patterns.spelling import if_storable
from gradientmail.runtime import exiting
from gradientmail.runtime.loop_thread import WAKE_SECONDS
from gradientmail.session.arguments import count_of, reopened, store_at, store_in_use

LOAD_SECONDS = 120.0
"""After a block without an error, the program's exit waits this many seconds for a ``load``."""
CLOSE_SECONDS = 5.0
"""The end of a block without an error waits this many seconds for a running ``load``."""
READ_AHEAD = 16
"""To get past the units that others have taken, a node reads up to this many claims at once."""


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
    background thread loads up to ``prefetch`` items ahead. The iterator ends when nothing is left
    to claim; other nodes may still be working. Units that were claimed but not consumed stay
    claimed, and a later node with the same ``learner_id`` gets them again.

    Args:
        units: maps each unit's id to the argument for ``load``. Ids must be the same on all nodes;
            arguments, such as paths, may differ. An id can be claimed only once in a run, so give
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


async def claim_unit(mailbox: Mailbox, clock: Clock, unit: str, learner: str) -> bool:
    """Try to claim a unit; return whether it now belongs to this learner.

    The claim is read back even if the put returned False, because the existing claim may be this
    learner's own. It may come from a request whose answer was lost, or from an earlier process with
    this id.
    """
    key, as_it_is = layout.unit_key(unit), layout.UNITS + unit
    if as_it_is != key:  # version 0.1.0 does not normalize ids, so both spellings are claimed
        if (is_ours := await _is_held_by(mailbox, key, learner)) is not None:
            return is_ours
        with if_storable(unit):
            if not await _claim(mailbox, clock, as_it_is, learner):
                return False
    return await _claim(mailbox, clock, key, learner)


async def _claim(mailbox: Mailbox, clock: Clock, key: str, learner: str) -> bool:
    while True:
        await mailbox.put_if_absent(key, learner.encode())
        if (is_ours := await _is_held_by(mailbox, key, learner)) is not None:
            return is_ours
        await clock.sleep(1.0)  # the claim was deleted after the put, so the unit is free again


async def claim_next(
    mailbox: Mailbox, clock: Clock, pending: deque[str], learner: str
) -> str | None:
    """Remove units from the front of ``pending`` until one can be claimed; None if none can.

    After a lost claim, the next units are probably taken too, such as for a node that joins late.
    Their claims are only read, in batches that double in size.
    """

    async def is_taken(unit: str) -> bool:
        with suppress(ValueError):  # an id that the store cannot hold is reported in its turn
            return await _is_held_by(mailbox, layout.unit_key(unit), learner) is False
        return False

    while pending:
        if await claim_unit(mailbox, clock, unit := pending.popleft(), learner):
            return unit
        width, free = 1, list[str]()
        while pending and not free:
            batch = [pending.popleft() for _ in range(min(width, len(pending)))]
            taken = await asyncio.gather(*map(is_taken, batch))
            free = [one for one, is_lost in zip(batch, taken, strict=True) if not is_lost]
            width = min(2 * width, READ_AHEAD)
        pending.extendleft(reversed(free))
    return None


async def _is_held_by(mailbox: Mailbox, key: str, learner: str) -> bool | None:
    """Whether the claim ``key`` is this learner's; None if there is no such claim."""
    try:
        holder = await get_at_most(mailbox, key, len(learner.encode()))
    except ProtocolError:  # longer than this learner's id, so another learner has it
        return False
    return None if holder is None else bytes(holder) == learner.encode()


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
        self._ready: queue.SimpleQueue[tuple[T] | _End] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._claiming: Future[str | None] | None = None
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
        self._store = Store(store_in_use(self._address) or self._mailbox, name)
        # A daemon, so that a loader that hangs does not keep the process alive.
        self._thread = threading.Thread(
            target=self._fill, args=(self._store,), name=f"{name}-load", daemon=True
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
        """Stop claiming and end the threads. Waits a limited time for a running ``load``."""
        if self._is_finalizing():  # a generator has kept the queue open, and its threads are frozen
            return
        if self._store is None or self._thread is None or self._process != os.getpid():
            return
        atexit.unregister(self._end_at_exit)
        with self._lock:
            self._closed = True
            if self._claiming is not None:
                self._claiming.cancel()
        self._room.release()
        self._ready.put(_End(None))  # wakes a thread that waits for an item
        try:
            self._store.stop()
            self._thread.join(CLOSE_SECONDS if kind is None else STOP_SECONDS)
        finally:
            exiting.stop(self._thread, seconds=LOAD_SECONDS if kind is None else CLOSE_SECONDS)

    @override
    def __next__(self) -> T:
        """Wait for the next item and take it."""
        self._check_usable()
        outcome = None
        while outcome is None:
            with suppress(queue.Empty):
                outcome = self._ready.get(timeout=WAKE_SECONDS)
        if isinstance(outcome, _End):
            self._ready.put(outcome)  # for the next call
            self._check_usable()
            if outcome.error is None:
                raise StopIteration
            raise outcome.error
        self._room.release()
        return outcome[0]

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

    def _fill(self, store: Store) -> None:
        error: BaseException | None = None
        try:
            for item in self._items(store):
                self._ready.put((item,))
                del item
        except BaseException as raised:
            error = raised
        self._ready.put(_End(error))

    def _items(self, store: Store) -> Iterator[T]:
        """Claim and load units. A ``StopIteration`` from ``load`` becomes a ``RuntimeError``."""
        pending = deque(self._units)
        while pending:
            self._room.acquire()
            with self._lock:  # never submit to a loop that ``__exit__`` is stopping
                if self._closed:
                    return
                work = claim_next(store.mailbox, store.clock, pending, self._learner)
                self._claiming = store.submit(work)
            if (unit := self._claiming.result()) is not None:
                yield self._load(self._units[unit])
