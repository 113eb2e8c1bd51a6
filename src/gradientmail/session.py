"""``Session``, the main entry point: builds a node around a model and runs its loop thread."""

import atexit
import gc
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from random import Random
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, NoReturn, Self

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.arguments import (
    MOST_SAMPLES,
    bound,
    check_arguments,
    check_finite,
    check_formats,
    in_the_runs_names,
    numbers_of,
    options_for,
    positive_integer,
    refusing_run_options,
    settings_of,
    store_at,
)
from gradientmail.backend import backend_for
from gradientmail.backend.base import Backend
from gradientmail.backend.growing import GrowingParameters
from gradientmail.errors import SessionClosed
from gradientmail.events import (
    AdaptersMerged,
    Callback,
    Closed,
    GaveUp,
    NeverClosed,
    TaskFailed,
    log_events,
)
from gradientmail.events.reporting import Announcer, checked
from gradientmail.exchange.records import Manifest
from gradientmail.handoff import Handoff, Version
from gradientmail.mailbox.base import Mailbox
from gradientmail.node.node import Node, Settings, planned
from gradientmail.ranks.membership import connect, suggest_group
from gradientmail.run import Run, arrays_over
from gradientmail.runtime import open_sessions
from gradientmail.runtime.clock import MonotonicClock
from gradientmail.runtime.loop_thread import LoopThread
from gradientmail.training.checkpoint import Checkpoint
from gradientmail.training.learner import Learner, Outlook
from gradientmail.training.model_warnings import model_warnings
from gradientmail.training.untrained import UntrainedCheck

if TYPE_CHECKING:
    from gradientmail.ranks.rank import Call

LEAVE_SECONDS = 30.0
"""Seconds that a clean exit waits for the store to finish a commit and delete the lease."""
ABANDON_SECONDS = 0.8
"""Seconds that an exit by exception waits for the store to delete the lease."""
EXIT_CALLBACKS_SECONDS = 5.0
"""Seconds that an exit waits for callbacks that may be blocked."""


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
            mean. ``"local"`` does not, and warns of that. All nodes must pass the same value.
        carry: a learner trains on while a commit is on its way, and keeps this share (0 to 1) of
            those steps. It has no effect if the run has ``mixing`` or ``overlap_steps=0``.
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

    _has_node = False
    """Whether this process runs the node. In a group only the first rank does."""
    _untrained: UntrainedCheck | None = None
    _closed = False
    _closing_thread: int | None = None
    _closed_because = "this session is closed; make a new Session to keep training"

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
        self._announce, self._wanted = Announcer(callbacks), algorithm
        self._model = model  # held, so that no other object gets its id
        self._leader, self._follower = connect(model, group, buffers, callbacks)
        self._rank = self._leader or self._follower
        if learner_id is None and self._rank is not None:
            learner_id = self._rank.link.members.learner_id

        def join() -> tuple[str, DiLoCo]:
            store = store_at(mailbox)
            check_arguments(algorithm, compression, backend)
            times = poll_interval, lease_every, lease_timeout
            settings = settings_of(learner_id, *times, compression, carry, scratch)
            self._bind(buffers, backend)
            self._make_node(store, settings)
            self._learner = self._join()
            return settings.learner, self._algorithm

        try:
            self._learner_id, self._algorithm = self._together("Session", join)
        except BaseException:
            self._end(clean=False, joined=False)
            raise
        self._begin(buffers)

    def _together[T](self, call: "Call", work: Callable[[], T]) -> T:
        """Run ``work``. In a group, the first rank runs it while the others take part."""
        return work() if self._rank is None else self._rank.meet(call, work)

    # Joining

    def _bind(self, buffers: object, merging: Backend | None) -> None:
        if self._leader is None:
            self._backend = backend_for(self._model)
            self._parameters = bound(self._backend, self._model, buffers)
            suggest_group(self._model)
        else:
            self._backend, self._parameters = self._leader.bind()
        self._merging = self._backend if merging is None else merging
        self.identity = self._parameters.identity | {id(self._model)}

    def _make_node(self, mailbox: Mailbox, settings: Settings) -> None:
        self._settings, self._pool = settings, self._backend.pool()
        self._thread = LoopThread(f"gradientmail-{settings.learner}")
        in_step = self._announce if self._leader is None else self._leader.parameters.announce
        self._handoff = handoff = Handoff(wake=self._wake, tell_here=in_step)
        self._thread.gives_way = lambda: handoff.is_copying
        self._node = Node(
            mailbox,
            settings,
            self._handoff,
            clock=MonotonicClock(),
            random=Random(),
            offload=self._thread.offload,
            hashing=self._thread.hash,
            take=self._pool.take,
            announce=self._announce,
        )
        self._has_node = True

    def _begin(self, buffers: str) -> None:
        self._step: Callable[[int], None] = (self._rank or self._learner).step
        self._note = (self._learner if self._rank is None else self._rank.part).note
        self._own = self._parameters if self._rank is None else self._rank.part.own
        if self._follower is not None:
            self.identity = self._follower.part.own.identity | {id(self._model)}
            open_sessions.give_way_to(self)
        atexit.register(self._abandon)
        open_sessions.opened(self)
        if not self._has_node:
            return
        seen = self._learner.rounds_seen
        for event in model_warnings(self._parameters, self._checkpoint.run, buffers, seen):
            self._handoff.announce(event)
        if self._untrained is not None and seen < 0:
            self._untrained.report()
        if isinstance(self._parameters, GrowingParameters):
            self._parameters.announce = self._handoff.announce

    def _join(self) -> Learner:
        parameters, wanted, call = self._parameters, self._wanted, self._thread.call
        if wanted is not None:
            self._check_formats(wanted)
        manifest = in_the_runs_names(
            parameters,
            lambda: call(self._node.look(parameters.schema, wanted, parameters.averaged)),
        )
        schema, averaged = parameters.schema, parameters.averaged
        algorithm = wanted or options_for(schema)
        call(self._node.make_room(manifest, schema, algorithm))
        if manifest is None:
            open_sessions.give_way_to(self)
            largest = max(fragment.theta.nbytes for fragment in planned(schema, algorithm))
            manifest = call(self._node.find(largest)) or self._create(algorithm)
        run, versions = call(self._node.enter(manifest, schema, wanted, self._backend, averaged))
        self._algorithm = run.algorithm
        self._check_formats(run.algorithm)
        self._untrained = UntrainedCheck(
            manifest, parameters.fingerprints(), self._handoff.announce
        )
        open_sessions.give_way_to(self)  # only now is it certain that this session can join
        call(self._node.hold_lease())
        for version in versions:
            self._parameters.apply(self._parameters.stage(version.arrays))
        return self._start(run, versions)

    def _check_formats(self, algorithm: DiLoCo) -> None:
        for each in {self._backend, self._merging}:
            check_formats(each, self._parameters.schema, algorithm)

    def _create(self, algorithm: DiLoCo) -> Manifest:
        """Copy the model's parameters and create the run from them."""
        schema = self._parameters.schema
        check_finite(self._parameters)
        buffers = []
        for fragment in planned(schema, algorithm):
            buffer = fragment.theta.blank(self._pool.take)
            self._parameters.capture(arrays_over(self._backend, buffer, fragment.theta))()
            buffers.append(self._thread.call(self._node.set_aside(buffer)))
        averaged, untrained = self._parameters.averaged, self._parameters.fingerprints()
        return self._thread.call(self._node.create(schema, algorithm, buffers, averaged, untrained))

    def _start(self, run: Run, versions: list[Version]) -> Learner:
        courier = self._thread.call(
            self._node.start(
                run,
                versions,
                parameters=self._parameters,
                backend=self._backend,
                merging=self._merging,
            )
        )
        learner = Learner(
            self._parameters,
            versions,
            learner=self._settings.learner,
            rounds_seen=self._node.rounds_seen,
            algorithm=self._algorithm,
            schedule=run.schedule,
            handoff=self._handoff,
            make_blank=courier.blanks.make,
            carry=self._node.carry(self._algorithm),
            poll_interval=self._settings.poll_interval,
        )
        self._checkpoint = Checkpoint(
            run, self._settings.learner, learner, self._parameters, self._backend
        )
        if self._leader is not None:
            self._leader.lead(learner, self._withdraw)
        return learner

    def _wake(self) -> None:
        """Wake the loop thread, so that it reads the handoff."""
        if (courier := self._node.courier) is not None:
            self._thread.notify(courier.woken.set)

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
        if self._untrained is not None and self._untrained.is_pending:
            self._untrained.step(self._own, resumed=self._learner.resumed_at > 0)

    @property
    def learner_id(self) -> str:
        """This node's name in the run."""
        return self._learner_id

    @property
    def algorithm(self) -> DiLoCo:
        """The run's options."""
        return self._algorithm

    @property
    def rounds_seen(self) -> int:
        """The newest committed round that the model holds, −1 in a fresh run."""
        return (self._learner if self._rank is None else self._rank.outlook).rounds_seen

    @property
    def stopping(self) -> bool:
        """Whether the model holds the round at which ``gradientmail stop`` ends the run.

        Leave the training loop once this is true. If you stay, ``step`` still works.
        """
        return self._outlook().stopping

    @property
    def batch_size(self) -> int | None:
        """``⌈global_batch_size / live learners⌉``; None without a ``global_batch_size``."""
        whole = self._algorithm.global_batch_size
        return None if whole is None else -(-whole // self._outlook().live)

    def _outlook(self) -> Outlook:
        return self._learner.outlook() if self._rank is None else self._rank.outlook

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
        try:
            self._own.end_training()  # the model may be frozen, for an evaluation or for good
            self._together("state_dict", lambda: state.update(self._checkpoint.save()))
        finally:
            self._own.resume_training()
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from a saved ``state_dict``, as if this node had only been paused.

        Call it before the first step. Each fragment gets the parameters in ``state``, or the run's
        commit if that is newer (``StateRestored`` reports which). ``mixing`` applies as usual. If
        the ``learner_id`` has changed, snapshots in flight still count for the old id. In a group
        all ranks call it, and only the first rank's ``state`` is read.

        Raises:
            ValueError, TypeError: ``state`` is malformed or from another run. Nothing is loaded.
            RuntimeError: this session has already made a step.
            SessionClosed: the session has been closed.

        """
        self._check_open("call load_state_dict on an open session")
        self._together("load_state_dict", lambda: self._restore(state))

    def _restore(self, state: Mapping[str, Any]) -> None:
        records = self._thread.call(self._node.history())
        self._handoff.announce(self._checkpoint.restore(state, records))

    def _check_open(self, advice: str) -> None:
        if self._closed:
            raise SessionClosed(f"this session is closed; {advice}")
        if self._rank is not None and not self._is_here():
            self._refuse(0)

    # Leaving

    def close(self) -> None:
        """Leave the run: wait for this learner's rounds in flight, then load the newest commit.

        Steps since a fragment's last snapshot are dropped, unless ``flush_on_close`` is set. The
        wait ends if no commit arrives for ``lease_timeout`` plus the takeover timeout. Closing
        twice is not an error.

        Raises:
            PayloadCorrupt: a commit is unreadable. The model holds the newest readable commits.
            ValueError: the model has lost parameters, for example because an adapter was merged.
            LearnerReplaced, or any other error that has stopped the background work for good.
            MailboxRefused, OSError: the store refuses to return the newest commits.

        """
        if self._closed or self._closing_thread == threading.get_ident():  # a signal handler's call
            return
        if self._has_node:
            self._thread.check_waitable()
        elif not self._is_here():
            self._refuse(0)
        try:
            self._closing_thread = threading.get_ident()
            if not self._closed:  # a signal handler may have closed it since the check above
                self._together("close", self._close)
        finally:
            self._end(clean=False)  # needed on the other ranks, or if the ranks could not meet

    def _close(self) -> None:
        try:
            self._leave()
        except BaseException:
            self._end(clean=False)
            raise
        self._end(clean=True)

    def _leave(self) -> None:
        self._parameters.end_training()
        self._parameters.check()  # else the commit could go into tensors that left the model
        unseen = self._checkpoint.has_moved_unseen()
        missed = self._learner.leave(self._node.patience)
        courier, failed, patience = self._node.courier, None, self._node.patience()
        if missed:
            self._report_timeout(GaveUp(rounds=missed, waited_seconds=patience))
        if courier is not None and (not missed or courier.cannot_fetch):
            try:
                failed = self._thread.call(courier.bring_newest(), patience)
            except TimeoutError:
                error = f"they did not arrive within {patience:g} s"
                self._report_timeout(TaskFailed(task="fetch", error=error, repeated=False))
            self._learner.take_news()
            if event := self._checkpoint.unshared(unseen=unseen, reached=courier.in_time >= 0):
                self._announce(event)
        self._learner.settle()
        if merged := self._parameters.merged_adapters():
            self._announce(AdaptersMerged(modules=merged))
        if failed is not None:
            raise failed

    def _report_timeout(self, event: GaveUp | TaskFailed) -> None:
        if self._announce.running:  # a blocked callback may be the cause
            self._limit_callbacks()
        self._announce(event)

    def _end(self, *, clean: bool, joined: bool = True) -> None:
        """Stop the node and its thread. Unless ``clean``, wait only briefly for the store."""
        if self._closed:
            return
        self._closed, self._step = True, self._refuse  # so that no other thread does the same
        if not self._has_node:
            self._unregister()
            return
        try:
            if joined and self._untrained is not None:
                self._untrained.end()
            self._sign_off(LEAVE_SECONDS if clean else ABANDON_SECONDS, finish=clean)
        except (KeyboardInterrupt, SystemExit):  # a signal ends the wait; delete the lease anyway
            self._sign_off(ABANDON_SECONDS, finish=False)
            raise
        finally:
            try:
                while self._handoff.events:
                    self._announce(self._handoff.events.popleft())
                if joined:
                    name, seen = self.learner_id, self._learner.rounds_seen
                    self._announce(Closed(learner=name, rounds_seen=seen, clean=clean))
            finally:
                self._thread.stop(0.3)
                self._node.let_go()  # the user still holds the session after the ``with`` block
                if joined and self._thread.was_made_here():  # else another thread may be in a step
                    self._learner.let_go()
                else:
                    self._handoff.fail(SessionClosed(self._closed_because))  # in case a step waits
                self._pool.trim()

    def _drop(self, error: BaseException | None) -> None:
        """Leave at once. Delete the lease first: ``torchrun`` kills all ranks when one exits."""
        try:
            self._end(clean=False)
        finally:
            if self._rank is not None:
                self._rank.leave(error)

    def _withdraw(self, error: SessionClosed) -> None:
        """Delete the lease when a rank is lost, even during a step. Safe on any thread."""
        if not self._closed:
            self._handoff.fail(error)
            leave = partial(self._node.leave, patience=LEAVE_SECONDS, finish=False)
            self._thread.notify(lambda: self._thread.loop.create_task(leave()))

    def _unregister(self) -> None:
        open_sessions.closed(self)
        atexit.unregister(self._abandon)

    def _is_here(self) -> bool:
        """False in a child made by fork."""
        return (self._thread if self._rank is None else self._rank.link).is_here()

    def _sign_off(self, patience: float, *, finish: bool) -> None:
        self._unregister()
        try:
            self._thread.call(self._node.leave(patience=patience, finish=finish), patience + 0.3)
        except TimeoutError:  # the store or a callback hangs; the lease will run out
            if self._announce.running:
                self._limit_callbacks()

    def _limit_callbacks(self) -> None:
        """Deliver the last events on the background thread, where they cannot block the exit."""
        if self._announce.detour is None:
            ends = time.monotonic() + EXIT_CALLBACKS_SECONDS
            self._announce.detour = partial(self._thread.call_until, ends)

    def _abandon(self) -> None:
        """Leave at interpreter exit if the session is open. A forked child does not own it."""
        if self._is_here():
            if self._has_node:
                self._limit_callbacks()
                self._announce(NeverClosed(learner=self.learner_id))
            self._drop(None)
            gc.collect()  # cancelled calls hold buffer views: free them while their classes exist

    def _refuse(self, _: int) -> None:
        raise SessionClosed(self._closed_because)

    # Called through ``open_sessions``

    def give_way(self) -> None:
        """Close at once: a new session takes over the model."""
        self._closed_because = "this session was closed: another Session was made with its model"
        error = SessionClosed(self._closed_because)
        if self._has_node:
            self._handoff.fail(error)  # in case a step waits
        self._drop(error)

    def check_lease(self) -> None:
        """Check soon whether the learner id is still this session's."""
        if self._has_node:
            self._thread.notify(self._node.check_lease)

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
        elif self._is_here():  # a child made by fork has nothing to leave
            self._drop(error)
