"""Sends messages and tensors between the ranks of a node, over two private gloo groups.

The training threads use one group, and the threads that move fragments use the other. Neither
touches a GPU or the user's process groups. The first rank (the *leader*) sends messages, and the
others answer. Messages are pickled, as in PyTorch's own object collectives.

Ctrl-C ends every wait. When a rank leaves or dies, every wait on every rank ends with
``SessionClosed``. Four properties of gloo shape the code:

* A wait for a collective may time out and be repeated. Messages are therefore collectives.
* If a wait for ``send`` or ``recv`` times out, all connections of the group close. That is the only
  way to end the waits of other threads, and ``Channel.disconnect`` uses it.
* If the peer dies during a transfer, the wait lasts the whole timeout. Transfers therefore run on a
  thread that can be abandoned. The *tripwire* detects the death: it is a collective that stays
  pending until a connection closes.
* If a connection closes while a message is written, its collective may stay pending forever. The
  group's destructor would wait for it, so a group is freed only if all collectives have ended.
"""

import ctypes
import json
import os
import pickle
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import repeat
from multiprocessing import parent_process
from multiprocessing.util import Finalize
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from gradientmail.errors import SessionClosed
from gradientmail.events.reporting import in_words
from gradientmail.features.departures.causes import Cause, cause_of_error
from gradientmail.session.ranks.layout import LEADER
from gradientmail.session.ranks.rendezvous import Members, turns
from gradientmail.utils import exiting
from gradientmail.utils.lanes import Lanes

FRAME_BYTES = 4096
"""A message travels in a frame of this many bytes. A larger one is sent in a separate transfer."""
LENGTH_BYTES = 8
"""This many bytes at the start of a frame hold the message's length."""
TURN_SECONDS = 0.25
"""Seconds after which a waiting thread checks for signals and for ranks that have left."""
MESSAGE_TAG = 0
"""The tag of a message that is too large for its frame."""
UNUSED_TAG = 2**30
"""No rank sends with this tag, so a ``recv`` with it always times out."""
CONNECT_SECONDS = 60.0
"""gloo's timeout for connecting. All ranks have arrived by then, and Ctrl-C cannot end the wait."""
HEAD_START_SECONDS = 3.0
"""After one rank has failed, other ``multiprocessing`` ranks delay their exit by this long."""

_TURN = timedelta(seconds=TURN_SECONDS)


class _Note(NamedTuple):
    """Why a rank has left: a sentence for the other ranks, and a cause to record in the run."""

    text: str
    cause: Cause | None


_DIED = _Note(
    "another rank of this node has ended or was killed; see that rank's output",
    Cause("failed", "one of its ranks has ended or was killed"),
)


class Transfer(NamedTuple):
    """A contiguous host tensor that this rank receives, sends, or receives and forwards."""

    tag: int
    tensor: torch.Tensor
    source: int | None = None
    target: int | None = None


class Link:
    """One rank's connections to the other ranks of its node. Any thread may use it."""

    def __init__(self, members: Members) -> None:
        """Connect to the other ranks. All ranks must call this together."""
        self.members = members
        self.index = members.index
        self.is_leader = members.index == LEADER
        self.followers = range(1, len(members.ranks))
        self.broken = threading.Event()
        self.parting = False
        """Whether the ranks have agreed to disconnect, so that a closed connection is expected."""
        self._reason = ""
        """Why the link is broken; empty while it works."""
        self.cause: Cause | None = None
        """The error of the rank that has broken the link, as the node records it in the run."""
        self._lock = threading.RLock()
        self._process = os.getpid()
        self._threads: list[threading.Thread] = []
        self.training = Channel(self, "training")
        self.background = Channel(self, "background")
        self._tripwire = self.background.tripwire() if self.followers else None

    def start(self, work: Callable[[], None]) -> None:
        """Run ``work`` on a daemon thread. ``work`` must return when the link breaks."""
        thread = threading.Thread(target=work, name="gradientmail-rank", daemon=True)
        self._threads.append(thread)
        thread.start()

    def is_here(self) -> bool:
        """Whether this process made the link. A forked child must leave the connections alone."""
        return self._process == os.getpid()

    def check(self) -> None:
        """Raise ``SessionClosed`` if a rank has left.

        If a rank has forked, its children keep the sockets open, and the tripwire may miss that the
        rank has left. This method therefore also checks for the note that ``fail`` leaves in the
        store.
        """
        tripwire = self._tripwire
        if self._reason or (tripwire is not None and tripwire.is_completed()) or self._note():
            raise self.lost()

    def watch(self, seconds: float) -> None:
        """Sleep for ``seconds``, or until a connection closes; then ``check``."""
        tripwire = self._tripwire
        if tripwire is None:
            self.broken.wait(seconds)
        else:
            with suppress(RuntimeError):
                tripwire.wait(timedelta(seconds=seconds))
        self.check()

    def lost(self) -> SessionClosed:
        """Disconnect after another rank has left, and return the error that says why."""
        note = None if self._reason else self._note()
        was_connected = self._break(note or _DIED)
        if was_connected and note:
            _exit_second()
        return SessionClosed(f"this session is closed: {self._reason}")

    def fail(self, error: BaseException | None) -> None:
        """Disconnect, and leave a note with ``error`` for the other ranks."""
        self._break(self.leave_note(error, cause_of_error(error)))

    def leave_note(self, error: BaseException | None, cause: Cause | None) -> _Note:
        """Tell the other ranks why this one leaves. Only the first note of all ranks counts."""
        rank = self.members.ranks[self.index]
        how = "left" if error is None else f"left with {in_words(error):.2000}"
        text = f"rank {rank} of this node {how}".encode(errors="replace").decode()
        if cause is not None and cause.reason == "failed":
            cause = cause._replace(detail=f"rank {rank}: {cause.detail}")
        note = _Note(text, cause)
        if not self._reason and not self.parting:
            with suppress(RuntimeError):  # the process that served the store has ended
                self.members.store.compare_set("left", "", json.dumps(note))
        return note

    def close(self, error: BaseException | None) -> None:
        """Call ``fail``, and wait briefly for the link's threads to end.

        A thread that wakes up while Python exits would abort the process.
        """
        if not self.is_here():
            return
        self.fail(error)
        exiting.stop(*self._threads)
        for thread in self._threads:
            thread.join(4 * TURN_SECONDS)
        self._tripwire = None
        self.training.release()
        self.background.release()
        # The default group's store keeps its port as long as anything refers to it.
        self.members = replace(self.members, store=dist.HashStore())

    def _note(self) -> _Note | None:
        """The note that a leaving rank has put into the store, if there is one."""
        with suppress(RuntimeError):  # the process that served the store has ended
            if not self.parting and self.members.store.check(["left"]):
                text, cause = json.loads(self.members.store.get("left"))
                return _Note(text, cause and Cause(*cause))
        return None

    def _break(self, note: _Note) -> bool:
        """Disconnect. Returns False if the link was broken already."""
        with self._lock:
            if self.broken.is_set():
                return False
            self.cause = note.cause
            self._reason = note.text
            self.training.disconnect()
            self.background.disconnect()
            self.broken.set()
            return True


def _exit_second() -> None:
    """Let the rank that has left exit before this one.

    ``torch.multiprocessing.spawn`` shows only the error of the process that exits first.
    """
    if parent_process() is not None:
        ends = time.monotonic() + HEAD_START_SECONDS
        Finalize(None, lambda: time.sleep(max(ends - time.monotonic(), 0)), exitpriority=-1)


def _connected(members: Members, name: str) -> Any:
    """A new gloo group. Its default timeout is short, so every operation must pass its own."""
    store = dist.PrefixStore(name, members.store)
    timeout = timedelta(seconds=min(members.timeout, CONNECT_SECONDS))
    try:
        return dist.ProcessGroupGloo(store, members.index, len(members.ranks), timeout)
    except RuntimeError as error:
        error.add_note(
            "The ranks of this node could not connect to each other. If none of them has ended, "
            "set GLOO_SOCKET_IFNAME to a network interface over which they reach each other"
        )
        raise


class Channel:
    """Carries the first rank's messages, the other ranks' answers and tensors over a gloo group.

    On each rank, only one thread at a time may use it.
    """

    def __init__(self, link: Link, name: str) -> None:
        members = link.members
        self._group: Any = _connected(members, name)
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._group))
        self._pinned = [self._group]
        """Holds the group while it has an extra reference, so that it is not freed at exit."""
        self._link = link
        self._mover = Lanes(1, f"gradientmail-rank-{name}", lasting=True)
        self._order = _Frame()
        self._answers = [_Frame() for _ in members.ranks]
        self._broadcast_options = _from_leader(dist.BroadcastOptions())
        self._gather_options = _from_leader(dist.GatherOptions())
        self._broadcast: Any = None
        """The broadcast of ``_order`` that may still be running, if any."""
        self._collectives: list[Any] = []
        """The collectives that may still be pending."""
        self._moving: list[Any] = []
        """Keeps running transfers alive: gloo writes into their tensors even after an error."""

    # The leader's side

    def send(self, message: object) -> None:
        """Send ``message`` to all followers, without waiting for them to read it."""
        self.flush()
        rest = self._order.write(message)
        self._broadcast = self._begin("broadcast", [self._order.tensor], self._broadcast_options)
        if rest is not None:
            self.move([Transfer(MESSAGE_TAG, rest, target=index) for index in self._link.followers])

    def flush(self) -> None:
        """Wait until the last message has been sent."""
        broadcast = self._broadcast
        if broadcast is not None:
            self._finish(broadcast, "the other ranks to catch up")

    def answers(self, awaited: str) -> list[Any]:
        """Wait for one answer from each follower, and return the answers in rank order.

        ``awaited`` describes the wait, for the warning and the error if it takes too long.
        """
        frames = [frame.tensor for frame in self._answers]
        work = self._begin("gather", [frames], frames[:1], self._gather_options)
        self._finish(work, awaited)
        return [self._read(self._answers[index], index) for index in self._link.followers]

    # A follower's side

    def expect(self) -> None:
        """Begin to receive the next message, so that it is here when ``receive`` asks for it."""
        if self._broadcast is None:
            self._broadcast = self._begin(
                "broadcast", [self._order.tensor], self._broadcast_options
            )

    def receive(self, awaited: str | None) -> Any:
        """Wait for the leader's next message, and return it.

        ``awaited`` is as in ``answers``. If it is None, the wait lasts as long as the leader lives.
        """
        self.expect()
        broadcast = self._broadcast
        if broadcast is None:  # another thread has released the channel
            raise self._link.lost()
        self._finish(broadcast, awaited)
        self._broadcast = None
        return self._read(self._order, LEADER)

    def answer(self, message: object) -> None:
        """Answer the last message."""
        frame = self._answers[self._link.index]
        rest = frame.write(message)
        work = self._begin("gather", [], [frame.tensor], self._gather_options)
        self._finish(work, awaited=None)
        if rest is not None:
            self.move([Transfer(MESSAGE_TAG, rest, target=LEADER)])

    # Both sides

    def move(self, transfers: Sequence[Transfer]) -> None:
        """Carry out ``transfers``. Every rank must list them in the order of their tags."""
        if transfers:
            moved = self._mover.submit(self._move, transfers)
            self._wait(lambda: bool(wait([moved], TURN_SECONDS).done), awaited=None)
            if moved.exception() is not None:
                raise self._link.lost() from moved.exception()

    def _move(self, transfers: Sequence[Transfer]) -> None:
        def begin(name: str, transfer: Transfer, peer: int) -> Any:
            work = self._begin(name, [transfer.tensor], peer, transfer.tag)
            self._moving.append(work)
            return work

        receipts = [
            None if transfer.source is None else begin("recv", transfer, transfer.source)
            for transfer in transfers
        ]
        sends = []
        timeout = timedelta(seconds=self._link.members.timeout)
        for transfer, receipt in zip(transfers, receipts, strict=True):
            if receipt is not None:
                receipt.wait(timeout)
            if transfer.target is not None:
                sends.append(begin("send", transfer, transfer.target))
        for send in sends:
            send.wait(timeout)
        self._moving.clear()

    def tripwire(self) -> Any:
        """Begin a collective in which no rank sends. It ends only when a connection closes."""
        frames = [_Frame().tensor for _ in self._answers]
        if not self._link.is_leader:
            return self._begin("scatter", frames[:1], [], _from_leader(dist.ScatterOptions()))
        return self._begin("gather", [frames], frames[:1], self._gather_options)

    def disconnect(self) -> None:
        """Close all connections, which ends the waits on both ends of each."""
        for peer in {LEADER, *self._link.followers} - {self._link.index}:
            with suppress(RuntimeError):
                receipt = self._group.recv([_Frame().tensor], peer, UNUSED_TAG)
                receipt.wait(timedelta(milliseconds=1))

    def release(self) -> None:
        """End the threads of a channel that is disconnected."""
        self._mover.shutdown()
        self._mover.join(time.monotonic() + TURN_SECONDS)
        for work in self._collectives:
            with suppress(RuntimeError):
                work.wait(_TURN)
        if all(work.is_completed() for work in self._collectives):
            with suppress(IndexError):  # an earlier call has unpinned it
                ctypes.pythonapi.Py_DecRef(ctypes.py_object(self._pinned.pop()))
            self._collectives = []
            self._broadcast = None
        self._group = None
        self._moving.clear()

    def _begin(self, operation: str, *arguments: object) -> Any:
        group = self._group
        if self._link.broken.is_set():
            raise self._link.lost()
        work = getattr(group, operation)(*arguments)
        if operation not in ("send", "recv"):
            pending = [earlier for earlier in self._collectives if not earlier.is_completed()]
            self._collectives = [*pending, work]
        return work

    def _finish(self, work: Any, awaited: str | None) -> None:
        if not self._is_done(work):
            self._wait(partial(self._is_done, work), awaited)

    def _wait(self, is_done: Callable[[], bool], awaited: str | None) -> None:
        timeout = self._link.members.timeout
        waiting = turns(TURN_SECONDS, timeout, awaited) if awaited else repeat(None)
        try:
            for _ in waiting:
                if is_done():
                    return
                self._link.check()
        except TimeoutError as error:
            self._link.fail(error)
            raise self._link.lost() from None

    def _is_done(self, work: Any) -> bool:
        """Wait up to ``TURN_SECONDS`` for a collective; return whether it has completed."""
        with suppress(RuntimeError):  # the wait timed out, or the collective failed
            return work.wait(_TURN)
        if not work.is_completed():
            return False
        with suppress(RuntimeError):
            return work.wait()
        raise self._link.lost() from None

    def _read(self, frame: "_Frame", source: int) -> Any:
        length = int.from_bytes(frame.data[:LENGTH_BYTES])
        data = frame.data[LENGTH_BYTES : LENGTH_BYTES + length]
        if len(data) < length:
            data = bytearray(length)
            tensor = torch.frombuffer(data, dtype=torch.uint8)
            self.move([Transfer(MESSAGE_TAG, tensor, source=source)])
        return pickle.loads(data)  # noqa: S301 - from another rank of the same program


class _Frame:
    """Memory for one message: its length, then its bytes if they fit."""

    def __init__(self) -> None:
        self.data = bytearray(FRAME_BYTES)
        with torch.inference_mode(mode=False):  # gloo's threads write into it
            self.tensor = torch.frombuffer(self.data, dtype=torch.uint8)

    def write(self, message: object) -> torch.Tensor | None:
        """Store ``message``; if it does not fit, store its length and return its bytes."""
        data = pickle.dumps(message)
        self.data[:LENGTH_BYTES] = len(data).to_bytes(LENGTH_BYTES)
        if LENGTH_BYTES + len(data) > FRAME_BYTES:
            return torch.frombuffer(bytearray(data), dtype=torch.uint8)
        self.data[LENGTH_BYTES : LENGTH_BYTES + len(data)] = data
        return None


def _from_leader(options: Any) -> Any:
    """Set ``options`` so that the leader is the root, and gloo never times the collective out."""
    options.rootRank = LEADER
    options.timeout = timedelta(days=3650)
    return options


def portable(error: Exception, rank: int) -> Exception:
    """A copy of ``error`` that another rank can raise, with a note of the ``rank`` it came from."""
    try:
        copy: Exception = pickle.loads(pickle.dumps(error))  # noqa: S301
    except Exception:  # not picklable: for example, it has a custom __init__ or holds a lock
        copy = RuntimeError(in_words(error))
    if not any(note.startswith("raised on rank") for note in getattr(copy, "__notes__", ())):
        copy.add_note(f"raised on rank {rank}")
    return copy
