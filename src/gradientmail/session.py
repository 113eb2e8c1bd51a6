"""``Session``, the main entry point. It checks the user's calls and passes them to its ``Host``."""

import atexit
import gc
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property, partial
from operator import attrgetter
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, NoReturn, Self

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.arguments import (
    MOST_SAMPLES,
    bound,
    check_arguments,
    numbers_of,
    positive_integer,
    refusing_run_options,
    reopened,
    settings_of,
    store_at,
)
from gradientmail.backend import backend_for
from gradientmail.backend.base import Backend
from gradientmail.errors import SessionClosed
from gradientmail.events import (
    Callback,
    NeverClosed,
    log_events,
)
from gradientmail.events.reporting import Announcer, checked
from gradientmail.host import Host
from gradientmail.mailbox.base import Mailbox
from gradientmail.node.node import Settings
from gradientmail.ranks.membership import connect, suggest_group
from gradientmail.runtime import open_sessions
from gradientmail.runtime.loop_thread import is_background_thread
from gradientmail.training.learner import Outlook

if TYPE_CHECKING:
    from gradientmail.ranks.rank import Call


class Session:
    """A node of a run: one model that trains and exchanges its changes through a mailbox.

    The constructor creates the run from the model's parameters or, if the run exists, loads its
    newest commit into the model. When it returns, this learner holds its lease. Use the session as
    a context manager around the training loop, and call ``step`` after every optimizer step. After
    the ``with`` block, the model holds the newest committed parameters.

    Args:
        model: a ``torch.nn.Module``, an ``mlx.nn.Module``, or a dict of NumPy arrays by name.
            A module's trainable parameters or a dict's floating-point arrays are exchanged. They
            are updated in place, except that an MLX module gets new arrays.
        mailbox: the store that holds the run, or an address that ``open_mailbox`` accepts.
        algorithm: the run's options. Default: those of the existing run. A new run gets
            ``DiLoCo(sync_every=100, fragments=8, sync_warmup=10)``, with no more fragments than
            the model has tensors.
        learner_id: 1 to 64 characters from ``a-z``, ``0-9`` and ``-``, unique among the run's live
            nodes. A restarted node may reuse its id. Default: the host name plus a suffix that is
            new for each process. A ``group`` keeps its id when ``torchrun`` restarts its ranks.
        poll_interval: seconds between polls of the mailbox. Shorter ones cost more requests.
        backend: computes the rounds that this node closes. Default: the model's own framework, on
            the host; ``TorchDeviceBackend()`` computes on a CUDA device.
        compression: ``"off"`` or ``"zstd"``, for this node's uploads.
        lease_every: seconds between renewals of the lease, capped at half of ``lease_timeout``.
        lease_timeout: a learner counts as gone after this many seconds without a renewal.
        callbacks: called with every event. ``gradientmail.events`` says on which thread.
        buffers: ``"average"`` exchanges floating-point buffers, such as batch norm's, by weighted
            mean. ``"local"`` keeps them local, with a warning. All nodes must pass the same value.
        carry: a learner keeps training while a commit is on its way. When the commit arrives, the
            learner keeps this share (0 to 1) of those steps. ``carry`` has no effect if the run has
            ``mixing`` or ``overlap_steps=0``.
        scratch: a folder on a local disk for the committed parameters and the outer state, so that
            they take no host memory. ``"auto"`` uses the system's temporary folder if the model is
            large and the folder has room. None keeps everything in memory.
        group: a ``torch.distributed`` process group whose ranks are one node. Default: the ranks
            that the model is sharded over, if it has ``DTensor`` parameters. All ranks make the
            session and call its methods together. Only the first rank uses the mailbox, and its
            options apply. On the other ranks, callbacks get only ``ParametersNotFinite``.

    Raises:
        SchemaMismatch: the run there trains a model with other parameters.
        RunConfigMismatch: the run there has other options.
        PayloadCorrupt, ProtocolError: the run's parameters or its other objects cannot be read.
        MailboxRefused, OSError: the store refuses. If it is unavailable, the session retries.
        ValueError, TypeError: an argument is not usable; the message says which and why.

    """

    _has_host = False
    """Whether this process runs the node. In a group only the first rank does."""
    _closed = False
    _closing_thread: int | None = None
    _closed_because = "this session is closed; make a new Session to keep training"
    _is_finalizing = staticmethod(sys.is_finalizing)  # by then, a module's globals may be None

    @refusing_run_options
    def __init__(
        self,
        model: object,
        mailbox: Mailbox | str | Path,
        *,
        algorithm: DiLoCo | None = None,
        learner_id: str | None = None,
        poll_interval: float = 1.0,
        backend: Backend | None = None,
        compression: Literal["off", "zstd"] = "off",
        lease_every: float = 60.0,
        lease_timeout: float = 120.0,
        callbacks: Iterable[Callback] = (log_events,),
        buffers: Literal["local", "average"] = "local",
        carry: float = 0.5,
        scratch: str | Path | None = "auto",
        group: object = None,
    ) -> None:
        """Join the run. Blocks until the model holds its newest parameters."""
        callbacks = checked(callbacks)
        self._announce = Announcer(callbacks)
        self._model = model  # held, so that no other object gets its id
        self._opened_at: tuple[object, object] | None = None
        self._leader, self._follower = connect(model, group, buffers, callbacks)
        self._rank = self._leader or self._follower
        if learner_id is None and self._rank is not None:
            learner_id = self._rank.link.members.learner_id

        def join() -> tuple[str, DiLoCo, float]:
            check_arguments(algorithm, compression, backend)
            times = poll_interval, lease_every, lease_timeout
            settings = settings_of(learner_id, *times, compression, carry, scratch)
            store = reopened(store_at(mailbox, announce=self._announce), announce=self._announce)
            self._opened_at = mailbox, store
            self._make_host(store, settings, buffers, backend)
            options = self._host.join(algorithm, partial(open_sessions.give_way_to, self))
            if self._leader is not None:
                self._leader.lead(self._host.learner, self._withdraw)
            return settings.learner, options, settings.poll_interval

        try:
            self._learner_id, self._algorithm, self._polls_every = self._together("Session", join)
        except BaseException:
            self._end(clean=False, joined=False)
            raise
        try:
            self._begin(buffers)
        except BaseException as error:  # such as Ctrl-C: the caller gets no session to close
            self._drop(error)
            raise

    def _together[T](self, call: "Call", work: Callable[[], T]) -> T:
        """Run ``work``. In a group, all ranks must call this, and the first one runs ``work``."""
        return work() if self._rank is None else self._rank.meet(call, work)

    # Joining

    def _make_host(
        self, mailbox: Mailbox, settings: Settings, buffers: object, merging: Backend | None
    ) -> None:
        if self._leader is None:
            backend = backend_for(self._model)
            parameters, in_step = bound(backend, self._model, buffers), self._announce
            suggest_group(self._model)
        else:
            (backend, parameters), in_step = self._leader.bind(), self._leader.parameters.announce
        self.identity = parameters.identity | {id(self._model)}
        self._host = Host(
            parameters,
            mailbox,
            settings,
            backend=backend,
            merging=backend if merging is None else merging,
            announce=self._announce,
            announce_in_step=in_step,
        )
        self._has_host = True

    def _begin(self, buffers: str) -> None:
        rank = self._rank
        self._step: Callable[[int], None] = (rank or self._host.learner).step
        self._note = (self._host.learner if rank is None else rank.part).note
        if self._follower is not None:
            self.identity = self._follower.part.own.identity | {id(self._model)}
            open_sessions.give_way_to(self)
        atexit.register(self._abandon)
        open_sessions.opened(self)
        if self._has_host:
            self._host.warn_about_model(buffers)

    # Training

    def step(
        self, *, samples: int, loss: object = None, metrics: Mapping[str, object] | None = None
    ) -> None:
        """Count one optimizer step over ``samples`` samples, and exchange what is due.

        Call it after every optimizer step, from one thread. It does no I/O; with nothing due it
        takes microseconds, otherwise it copies a fragment. It waits only if the algorithm has
        ``overlap_steps``.

        ``loss`` and the values of ``metrics`` are numbers or one-element tensors. ``step`` does not
        wait for a tensor's device. Snapshots record the means, which ``gradientmail status`` shows.

        In a group each rank passes its own samples, and they are summed. If several ranks see the
        same batch, all but one pass 0. Metrics are averaged over the ranks that pass them.

        Raises:
            ValueError, TypeError: ``samples`` is not a positive integer, or the model has changed.
            LearnerReplaced, or any other error that has stopped the background work for good.
            SessionClosed: the session has been closed, or another rank of its group has left.

        """
        if type(samples) is not int or not 0 < samples <= MOST_SAMPLES:
            samples = positive_integer(samples, or_zero=self._rank is not None)
        if loss is not None or metrics is not None:
            self._note(numbers_of(loss, metrics))
        self._step(samples)

    @property
    def learner_id(self) -> str:
        """This node's name in the run."""
        return self._learner_id

    @property
    def algorithm(self) -> DiLoCo:
        """The run's options. Assigning to this attribute does not change them."""
        if "algorithm" in vars(self):  # a subclass may read it before ``__init__``
            return vars(self)["algorithm"]
        return self._algorithm

    @algorithm.setter
    def algorithm(self, value: Any) -> None:  # programs for version 0.1.0 may use the name
        vars(self)["algorithm"] = value

    @property
    def rounds_seen(self) -> int:
        """The newest committed round that the model holds, −1 in a fresh run."""
        return (self._host.learner if self._rank is None else self._rank.outlook).rounds_seen

    @property
    def stopping(self) -> bool:
        """Whether the model holds the round at which ``gradientmail stop`` ends the run.

        Leave the training loop once this is true. If you stay, ``step`` still works.
        """
        return vars(self)["stopping"] if "stopping" in vars(self) else self._outlook().stopping

    @stopping.setter
    def stopping(self, value: Any) -> None:  # programs for version 0.1.0 may use the name
        vars(self)["stopping"] = value

    @property
    def batch_size(self) -> int | None:
        """``⌈global_batch_size / live learners⌉``; None without a ``global_batch_size``."""
        whole = self._algorithm.global_batch_size
        return None if whole is None else -(-whole // self._outlook().live)

    def _outlook(self) -> Outlook:
        return self._host.learner.outlook() if self._rank is None else self._rank.outlook

    # Stopping and starting again

    def state_dict(self) -> dict[str, Any]:
        """Return the node's uncommitted state. Save it along with the model and the optimizer.

        It holds text, numbers, lists, dicts, and host copies of parameters, at most the model's
        size. ``torch.load`` reads it with ``weights_only=True``. Call it between steps, on the
        training thread. In a group the first rank gets the whole state, and the others get ``{}``.

        Raises:
            SessionClosed: the session has been closed, and the model holds the newest commit.

        """
        self._check_open("call state_dict before close")
        state: dict[str, Any] = {}
        self._together("state_dict", lambda: state.update(self._host.save()))
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from a saved ``state_dict``, as if this node had only been paused.

        Call it before the first step. Each fragment gets the parameters in ``state``, or the run's
        commit if that is newer (``StateRestored`` reports which). If the run has ``mixing``, a
        newer commit is mixed with the saved parameters. If the ``learner_id`` has changed,
        snapshots in flight still count for the old id. In a group all ranks call it, and only the
        first rank's ``state`` is read.

        Raises:
            ValueError, TypeError: ``state`` is malformed or from another run. Nothing is loaded.
            RuntimeError: this session has already made a step.
            SessionClosed: the session has been closed.

        """
        self._check_open("call load_state_dict on an open session")
        if not self._is_here():
            self._refuse(0)
        self._together("load_state_dict", lambda: self._host.restore(state))

    def _check_open(self, advice: str) -> None:
        if self._closed:
            raise SessionClosed(f"this session is closed; {advice}")
        if self._rank is not None and not self._is_here():
            self._refuse(0)

    # Leaving

    def close(self) -> None:
        """Leave the run: wait for this learner's rounds in flight, then load the newest commit.

        Steps since a fragment's last snapshot are dropped, unless ``flush_on_close`` is set. The
        wait ends if no commit arrives for ``lease_timeout`` plus the takeover timeout, or later on
        a slow link or beside a node with a longer lease. Closing twice is not an error.

        Raises:
            PayloadCorrupt: a commit is unreadable. The model holds the newest readable commits.
            ValueError: the model has lost parameters, for example because an adapter was merged.
            LearnerReplaced, or any other error that has stopped the background work for good.
            MailboxRefused, OSError: the store refuses to return the newest commits.

        """
        # A signal handler may call ``close`` while this thread is already inside it.
        if self._closed or self._closing_thread == threading.get_ident():
            return
        if self._has_host:
            self._host.thread.check_waitable()
        elif not self._is_here():
            self._refuse(0)
        try:
            self._closing_thread = threading.get_ident()
            if not self._closed:  # a signal handler may have closed it since the check above
                self._together("close", self._close)
        finally:
            self._end(clean=False)  # needed on the other ranks, or if the ranks could not meet
            if self._rank is not None:
                self._rank.let_go()

    def _close(self) -> None:
        try:
            self._host.finish_rounds()
        except BaseException as error:
            if not isinstance(error, Exception):
                self._host.warn_of_skipped_flush("interrupted")
            self._end(clean=False)
            raise
        self._end(clean=True)

    def _end(self, *, clean: bool, joined: bool = True) -> None:
        """Stop the node and its thread. Unless ``clean``, wait only briefly for the store."""
        if self._closed:
            return
        self._closed, self._step = True, self._refuse  # so that no other thread does the same
        if self._has_host:
            error = SessionClosed(self._closed_because)
            self._host.stop(error, self._unregister, clean=clean, joined=joined)
        else:
            self._unregister()

    def _drop(self, error: BaseException | None) -> None:
        """Leave at once. Delete the lease first: ``torchrun`` kills all ranks when one exits."""
        try:
            self._end(clean=False)
        finally:
            if self._rank is not None:
                self._rank.leave(error)
                self._rank.let_go()

    def _withdraw(self, error: SessionClosed) -> None:
        """Delete the lease when a rank is lost, even during a step. Safe on any thread."""
        if not self._closed:
            self._host.withdraw(error)

    def _unregister(self) -> None:
        open_sessions.closed(self)
        self._model = None  # the session outlives its block, and must not keep the model alive
        atexit.unregister(self._abandon)

    def _is_here(self) -> bool:
        """False in a child made by fork."""
        return (self._host.thread if self._rank is None else self._rank.link).is_here()

    def _abandon(self) -> None:
        """Leave the run at interpreter exit if the session is open, except in a forked child."""
        if self._is_here() and self._model is not None:  # 3.14 may run an unregistered hook
            try:
                if self._has_host:
                    self._host.limit_callbacks()
                    self._announce(NeverClosed(learner=self.learner_id))
            finally:  # a signal may end the wait for a callback
                self._drop(None)
            # Cancelled calls still hold views of buffers. Free them while their classes exist.
            gc.collect()

    def _leave_before_child_exits(self) -> None:
        """Leave the run when a child of ``multiprocessing`` ends. It may run no ``atexit``."""
        if self._has_host and not self._closed:
            self._host.limit_callbacks()
        self._drop(None)

    def _refuse(self, _: int) -> None:
        raise SessionClosed(self._closed_because)

    # Called through ``open_sessions``

    def give_way(self) -> None:
        """Close at once: a new session takes over the model."""
        self._closed_because = "this session was closed: another Session was made with its model"
        error = SessionClosed(self._closed_because)
        if self._has_host:
            self._host.handoff.fail(error)  # in case a step waits
        self._drop(error)

    def _held_up(self) -> frozenset[str]:
        """The live learners, this one included, if they may wait for this one's steps."""
        waits = self._algorithm.overlap_steps is not None and self._algorithm.quorum_size > 1
        watch = self._host.node.watch if self._has_host else None
        if not waits or watch is None:
            return frozenset()
        learner, roster = self._host.learner, watch.roster
        if learner.local_step > learner.resumed_at:
            return roster.present
        if learner.rounds_seen < 0:
            return frozenset()
        # After a joint restart, the leases of the killed processes are still there.
        return frozenset(who for who in roster.present if not roster.is_silent_since_joining(who))

    # For programs that read these names. The library does not, since a subclass may replace them.
    held_up = _held_up
    opened_at = cached_property(attrgetter("_opened_at"))
    polls_every = cached_property(attrgetter("_polls_every"))

    def check_lease(self) -> None:
        """Check soon whether the learner id is still this session's."""
        if self._has_host:
            self._host.thread.notify(self._host.node.check_lease)

    def disown(self) -> None:
        """Refuse to train, in a child made by fork."""
        self._closed_because = (
            "a child made by fork cannot use its parent's session; make a new one with another id"
        )
        self._step = self._refuse

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a Session cannot be copied or pickled: its threads and its lease belong to this "
            "process. Copy the model, save model.state_dict() and session.state_dict(), or make "
            "another Session with another learner_id"
        )

    def __enter__(self) -> Self:
        """Return the session, which has joined already; ``SessionClosed`` if it is closed."""
        if self._closed:
            self._refuse(0)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Close; if the body raised, leave at once without publishing or waiting."""
        if kind is None:
            self.close()
        elif self._is_finalizing():  # Python closes a suspended generator after the exit hooks
            return
        elif self._is_here():  # a child made by fork has nothing to leave
            code = error.code if isinstance(error, SystemExit) else 1  # it may be any object
            is_success = code is None or (isinstance(code, int) and code == 0)
            is_intended = is_success or kind is GeneratorExit
            if is_intended and self._has_host and not self._closed:
                self._host.warn_of_skipped_flush()
            if is_background_thread():  # the garbage collector closes a generator on any thread
                threading.Thread(target=self._drop, args=(error,), daemon=True).start()
            else:
                self._drop(error)
