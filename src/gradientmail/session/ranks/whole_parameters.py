"""Lets a group's first rank, the leader, treat the parameters of all ranks as one model.

Each read or write becomes an *order*: a remote call that the leader and the other ranks, its
followers, all run on their own parts of the model.

If an order depends on an earlier one, the leader first waits for the answers to the earlier one. A
follower's two threads therefore need no lock, and never wait for each other.
"""

import threading
import weakref
from collections import deque
from collections.abc import Callable, Collection, Container, Mapping
from contextlib import suppress
from functools import cache
from itertools import count
from typing import Any

import numpy as np

from gradientmail.backend.base import Array, Parameters, Sums
from gradientmail.backend.constants import Constant
from gradientmail.backend.state import Checksum, State
from gradientmail.errors import SessionClosed
from gradientmail.events import Event
from gradientmail.features.metrics.sums import check_count
from gradientmail.session.ranks.layout import layout_of
from gradientmail.session.ranks.link import Link
from gradientmail.session.ranks.part import Arrays, Order, Part

SMALL_BYTES = 2**16
"""The state's tensors of at most this size share one message."""


class _Staged(dict[str, Array]):
    """A handle on weights that all ranks have received, and are ready to write into the model.

    Dropping the handle lets the ranks free their copies.
    """

    number: int


class WholeParameters(Parameters):
    """Presents the parameters of all ranks to a node's first rank as those of one model.

    The training thread may use it only during a collective call.
    """

    takes_slices = True

    def __init__(self, link: Link, part: Part) -> None:
        self._link = link
        self._part = part
        self._numbers = count()
        self._unused: deque[int] = deque()
        self._background = threading.Lock()

    def bind(self) -> None:
        """Bind every rank's model; ``ValueError`` unless together they form one whole model."""
        self._order(Part.bind)
        self._describe()

    def _describe(self) -> None:
        descriptions = self._order(Part.describe)
        self._order(Part.adopt, layout_of(descriptions))
        own = self._part.own
        self.schema = own.schema
        self.identity = own.identity
        self.averaged = own.averaged
        self.defaults = own.defaults

    def bind_as_before(self) -> bool:
        """Switch all ranks to the tensors and names of the oldest runs."""
        changed = any(self._order(Part.call, "bind_as_before"))
        self._describe()
        return changed

    def select(self, names: Container[str]) -> None:
        """Select the same buffers and outside parameters on all ranks."""
        self._order(Part.call, "select", names)
        self._describe()

    def check(self) -> None:
        """Raise ``ValueError`` if the model has changed on any rank."""
        self._order(Part.call, "check")

    def check_step(self) -> bool:
        """Check the leader's model. This needs no collective call."""
        return self._part.own.check_step()

    def end_training(self) -> None:
        """Note on every rank that no step follows, so that the user may freeze the model."""
        self._order(Part.call, "end_training")

    def use_free_memory(self) -> None:
        """Let all ranks use the free memory of their devices."""
        self._order(Part.call, "use_free_memory")

    def fingerprints(self) -> Mapping[str, str]:
        """The fingerprints of the leader's model. This needs no collective call."""
        return self._part.own.fingerprints()

    def frozen_weights(self) -> int:
        """The frozen weights of the leader's model. A sharded tensor knows its whole size."""
        return self._part.own.frozen_weights()

    def not_finite(self) -> list[str]:
        """Names of the parameters with a NaN or an infinity on any rank."""
        answers = self._order(Part.call, "not_finite")
        return sorted({name for names in answers for name in names})

    def reset_optimizers(self) -> bool:
        """Reset the optimizers of all ranks."""
        return all(self._order(Part.call, "reset_optimizers"))

    def checksums(self, names: Container[str] | None = None) -> Mapping[str, Checksum]:
        """The checksums of the state that all ranks have. A change on any rank shows."""
        first, *others = self._order(Part.call, "checksums", names)
        return {
            name: own._replace(bits=hash((own.bits, *(other[name].bits for other in others))))
            for name, own in first.items()
            if all(name in other for other in others)
        }

    def merged_bases(self) -> Collection[str]:
        """Look at the leader's model. This needs no collective call."""
        return self._part.own.merged_bases()

    def constants(self) -> Mapping[str, Constant]:
        """Describe the tensors that all ranks have. Each adds the sampled elements of its shard."""
        first, *others = self._order(Part.call, "constants")
        constants: dict[str, Constant] = {}
        for name in sorted(set(first).intersection(*others)):
            sample = first[name].sample
            for other in others:
                if other[name].shape == first[name].shape:
                    sample = np.where(np.isnan(sample), other[name].sample, sample)
            constants[name] = first[name]._replace(sample=sample)
        return constants

    def read_state(self, names: Collection[str]) -> State:
        """Gather sharded tensors, and take the leader's copy of the others."""
        return self._order(Part.read_state, list(names))[0]

    def write_state(self, state: State) -> None:
        """Have every rank load its part. Each gets whole tensors, so large ones go one by one."""
        small = {name: values for name, values in state.items() if values.nbytes <= SMALL_BYTES}
        for part in (small, *({name: state[name]} for name in state if name not in small)):
            self._order(Part.call, "write_state", part)

    def emit(self, event: Event) -> None:
        """Call the callbacks on the training thread of every rank."""
        self._order(Part.emit, event)

    def capture(self, arrays: Arrays) -> Callable[[], None]:
        """Have each rank copy its pieces; the returned function gathers them into ``arrays``."""
        return self._capture(arrays, None)

    def snapshot(self, arrays: Arrays, sums: Sums) -> tuple[Callable[[], None], Sums]:
        """Like ``capture``, but the returned function also adds up the metrics of all ranks."""
        totals = dict(sums)
        return self._capture(arrays, totals), totals

    def _capture(
        self, arrays: Arrays, totals: dict[str, tuple[Any, int]] | None
    ) -> Callable[[], None]:
        number = next(self._numbers)

        @cache
        def gather() -> None:
            answers = self._order_in_background(Part.gather, number, whole=arrays)
            if totals is None:
                return
            for sums in answers:
                for name, (total, steps) in sums.items():
                    total_before, steps_before = totals.get(name, (0.0, 0))
                    totals[name] = total_before + total, steps_before + steps

        weakref.finalize(gather, self._unused.append, number)
        is_snapshot = totals is not None
        metrics = self._order(Part.capture, number, list(arrays), is_snapshot, whole=arrays)
        check_count(len({name for names in metrics for name in names}))
        return gather

    def stage(self, arrays: Arrays) -> Arrays:
        """Send every rank its pieces, and have it stage them."""
        return self._scattered(arrays)

    def stage_on_host(self, arrays: Arrays) -> Arrays:
        """Leave the arrays with the leader until they are written.

        Otherwise each replica would collect a copy of all commits that arrive during a pause.
        """
        return dict(arrays)

    def _scattered(self, arrays: Arrays) -> _Staged:
        """Have the ranks stage their pieces of ``arrays``, unless they have done so."""
        if isinstance(arrays, _Staged):
            return arrays
        staged = _Staged(arrays)
        staged.number = next(self._numbers)
        weakref.finalize(staged, self._unused.append, staged.number)
        self._order_in_background(Part.scatter, staged.number, list(staged), whole=staged)
        return staged

    def apply(self, staged: Arrays, *, mixing: float = 0.0) -> None:
        """Have every rank write its pieces."""
        commit = self._scattered(staged)
        self._order(Part.apply, commit.number, mixing)

    def carry_over(self, staged: Arrays, origin: Arrays, share: float) -> bool:
        """Have every rank write ``Θ + share·(θ − origin)`` into its pieces."""
        commit = self._scattered(staged)
        start = self._scattered(origin)
        carried = self._order(Part.carry_over, commit.number, start.number, share)
        return all(carried)

    def ping(self) -> int | None:
        """A follower's stop signal. Raises ``SessionClosed`` if a rank has left, or is silent."""
        if self._background.locked():  # a running transfer detects a lost rank too
            return None
        signals = self._order_in_background(Part.ping)
        return next(filter(None, signals), None)

    def dismiss(self) -> None:
        """End the followers' background threads, after the transfer that is under way."""
        with self._background:
            self._link.background.send(None)
            self._link.background.answers("the other ranks to answer")
            self._link.parting = True

    def _order[T](self, method: Callable[..., T], *arguments: object, **own: object) -> list[T]:
        """Call ``method`` on all ranks, and return their results or raise the first error.

        Only the leader's call gets the keyword arguments ``own``.
        """
        channel = self._link.training
        try:
            channel.send(Order(method, arguments, self.take_unused()))
            try:
                result: Any = method(self._part, *arguments, **own)
            except Exception as error:  # raised below, when the followers have answered
                result = error
            answers: list[Any] = [result, *channel.answers("the other ranks to answer")]
        except Exception as error:  # the ranks are out of step
            self._link.fail(error)
            raise
        for answer in answers:
            if isinstance(answer, Exception):
                raise answer
        return answers

    def _order_in_background[T](
        self, method: Callable[..., T], *arguments: object, **own: object
    ) -> list[T]:
        """Like ``_order``, but for any thread.

        An error ends the node, because other ranks may be in the middle of a transfer.
        """
        channel = self._link.background
        with self._background:
            if self._link.parting:
                raise SessionClosed("this session is closed")
            try:
                channel.send(Order(method, arguments, self.take_unused()))
                result = method(self._part, *arguments, **own)
                return [result, *channel.answers("a heartbeat from the other ranks")]
            except BaseException as error:
                self._link.fail(error)
                raise

    def take_unused(self) -> list[int]:
        """Release this rank's unreferenced snapshots and staged commits; return their numbers."""
        unused: list[int] = []
        with suppress(IndexError):  # another thread may empty the queue meanwhile
            while self._unused:
                unused.append(self._unused.popleft())
        self._part.forget(unused)
        return unused
