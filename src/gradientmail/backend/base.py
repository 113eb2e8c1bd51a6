"""The interface to a framework: reading and writing a model, and where its rounds are computed.

``Parameters`` is one model, used by its training thread. It exchanges contiguous *host arrays*,
which are views of buffers that the caller owns. A tensor thus stays in one place from the model to
the store.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from typing import Any

from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.library import Array
from gradientmail.backend.constants import Constant, constant_of
from gradientmail.backend.state import Checksum, State, Values
from gradientmail.utils.buffers import HOST, BufferPool
from gradientmail.utils.schema import Schema

type Stage = Callable[[Mapping[str, Array]], Mapping[str, Array]]
"""``Parameters.stage`` or ``Parameters.stage_on_host``."""

type Sums = Mapping[str, tuple[Any, int]]
"""Maps each metric's name to the sum of its values and their count."""


class Parameters(ABC):
    """Reads and writes a model's trainable parameters for syncing. Tied parameters count once.

    "Training thread" in a method's docstring means that the method is called on that thread.
    """

    schema: Schema
    identity: frozenset[int] = frozenset()
    """The ``id`` values of objects that identify the model, however it is wrapped. This instance
    keeps those objects alive, so that the ids stay unique."""
    averaged: frozenset[str] = frozenset()
    """The names of the buffers in ``schema``. Buffers are averaged, not trained."""
    buffers: frozenset[str] = frozenset()
    """The names of the finite floating-point buffers, which ``select`` can add to ``schema``."""
    defaults: frozenset[str] = frozenset()
    """What a new run selects: norm statistics, and the parameters trained outside the model."""
    takes_slices: bool = False
    """Whether the names of arrays may also be those of slices, which ``slices.locate`` resolves.

    A call then reads or writes only those rows, and has at most one slice of a tensor. Otherwise
    the model's own runs are not cut, and in another's each slice costs a copy of its tensor."""

    def check(self) -> None:  # noqa: B027 - optional if ``apply`` detects changes
        """Raise ``ValueError`` if the model's set of tensors has changed. Training thread."""

    def check_step(self) -> bool:
        """Raise if a step must not be counted. Return False if no later step needs that check.

        It runs on the training thread, and must be quick.
        """
        return False

    def finish_steps(self) -> None:  # noqa: B027 - optional
        """Wait for the device's queued steps, if a copy would wait for them. Training thread.

        The time of those steps then does not count as the cost of the copy.
        """

    def use_free_memory(self) -> None:  # noqa: B027 - optional
        """From now on, use device memory that the steps so far have left free. Training thread."""

    def end_training(self) -> None:  # noqa: B027 - most frameworks have no use for it
        """Note that no step follows, so that the user may freeze the model. Training thread."""

    def release_model(self) -> None:  # noqa: B027 - optional
        """Drop all references to the model, so that the user can free it. No exchange follows."""

    def fingerprints(self) -> Mapping[str, str]:
        """Short hashes of the model's constants (see ``fingerprints.py``). Training thread."""
        return {}

    def frozen_weights(self) -> int:
        """The number of elements in the model's frozen parameters. Training thread."""
        return 0

    def bind_as_before(self) -> bool:
        """Switch to the tensors and names of the oldest runs; return whether they differ."""
        return False

    def select(self, names: Container[str]) -> None:  # noqa: B027 - optional
        """Let ``schema`` have just those buffers and outside parameters that are in ``names``."""

    def add_optimizers(self, optimizers: Sequence[Any], *, follows_copies: bool) -> None:  # noqa: B027
        """Before loading any weights, note the model's optimizers, as far as they are known.

        With ``follows_copies``, their copies of the weights move along with each load.
        """

    @abstractmethod
    def capture(self, arrays: Mapping[str, Array]) -> Callable[[], None]:
        """Copy each parameter named in ``arrays`` into its array, of the same dtype and shape.

        Training thread. Later changes to the parameters do not affect the copy. The returned
        function waits until the copy is complete, and any thread may call it. On CUDA the copy is
        asynchronous; for PyTorch on the CPU it is complete at once.
        """

    def snapshot(self, arrays: Mapping[str, Array], sums: Sums) -> tuple[Callable[[], None], Sums]:
        """``check`` and ``capture``; also return ``sums`` in a form that any thread can read."""
        self.check()
        ready = self.capture(arrays)
        return ready, {name: (self.readable(total), count) for name, (total, count) in sums.items()}

    @abstractmethod
    def stage(self, arrays: Mapping[str, Array]) -> Mapping[str, Array]:
        """Return host ``arrays``, copied if necessary to where ``apply`` needs them.

        Any thread may call this. It may be slow.
        """

    def stage_on_host(self, arrays: Mapping[str, Array]) -> Mapping[str, Array]:
        """Like ``stage``, for arrays that may wait long: take no device memory, if possible."""
        return self.stage(arrays)

    @abstractmethod
    def apply(self, staged: Mapping[str, Array], *, mixing: float = 0.0) -> None:
        """Write ``mixing·θ + (1−mixing)·Θ`` into the parameters θ, where Θ is ``staged``.

        Training thread. It writes in place: storage, ``requires_grad`` and optimizer state stay as
        they are, and autograd does not notice. The caller must not change the arrays afterwards.
        """

    def carry_over(
        self, staged: Mapping[str, Array], origin: Mapping[str, Array], share: float
    ) -> bool:
        """Write ``Θ + share·(θ − origin)`` into the parameters θ, in the same way as ``apply``.

        Θ is ``staged``. Both ``staged`` and ``origin`` come from ``stage``. Buffers are statistics,
        which would lag if they lost steps. They keep all of ``θ − origin``, but stay between Θ and
        θ, so that no variance turns negative. Returns False if it has just written Θ everywhere.
        """
        del origin, share
        self.apply(staged)
        return False

    def add_number(self, total: Any, value: Any) -> Any:
        """Return ``total + value``, without waiting for the device that ``value`` is on.

        Training thread. For a metric's first value, ``total`` is None. Raises ``TypeError`` or
        ``ValueError`` unless ``value`` is a single number.
        """
        number = float(value.item() if hasattr(value, "item") else value)
        return number if total is None else total + number

    def readable_series(self, totals: Sequence[Any]) -> Callable[[], list[float]]:
        """Return a function with which any thread can read all ``totals``. It may block."""
        readable = list(map(self.readable, totals))
        return lambda: list(map(float, readable))

    def readable(self, total: Any) -> Any:
        """Return ``total`` in a form that any thread can pass to ``float``, which may block."""
        return total

    @abstractmethod
    def not_finite(self) -> list[str]:
        """Names of the parameters that hold a NaN or an infinity. Training thread."""

    def reset_optimizers(self) -> bool:
        """After a NaN, reset what is spoiled in the model's optimizers; False if none is known."""
        return False

    # The model's state: all of its tensors that are not in ``schema``. Training thread.

    def checksums(self, names: Container[str] | None = None) -> Mapping[str, Checksum]:
        """The checksum of each tensor of the state, or of those among ``names``."""
        del names
        return {}

    def read_state(self, names: Collection[str]) -> State:
        """Copy the named tensors to the host."""
        del names
        return {}

    def read_ahead(self, names: Collection[str]) -> Mapping[str, Callable[[], Values]]:
        """Begin to copy some of the named tensors, if ``read_state`` would wait for a device."""
        del names
        return {}

    def write_state(self, state: State) -> None:  # noqa: B027 - optional
        """Load the tensors of ``state`` that the model has."""

    def merged_bases(self) -> Collection[str]:
        """If the script has just merged and restarted its adapters, tensors that this has changed.

        It must be quick, and must not wait for a device.
        """
        return ()

    def constants(self) -> Mapping[str, Constant]:
        """Describe the state's tensors before training. They pass through the host one by one."""
        frozen = self.fingerprints() if self.frozen_weights() else ()
        return {
            name: constant_of(self.read_state([name])[name], is_parameter=name in frozen)
            for name, checksum in self.checksums().items()
            if checksum.dtype
        }


class Backend(ABC):
    """What differs between frameworks: their models, their host arrays, and their devices."""

    name: str
    device: Device
    """Computes the rounds of a session that was given this backend as ``backend=``."""

    @abstractmethod
    def bind(self, model: object) -> Parameters:
        """The trainable parameters of ``model``.

        Raises ``ValueError`` or ``TypeError`` with a message that says what is wrong.
        """

    def default_device(self) -> Device:
        """Return the device that computes the bound model's rounds, unless the user chooses one."""
        return self.device

    def pool(self) -> BufferPool:
        """Host memory for fast copies to and from the bound model's device."""
        return HOST

    @abstractmethod
    def array(self, buffer: memoryview, dtype: str, shape: tuple[int, ...]) -> Array:
        """View ``buffer``, which holds exactly one tensor of this dtype and shape, as an array.

        The array keeps ``buffer`` alive. ``buffer`` may be read-only if nothing is written to it.
        """

    def on_host(self, array: Array) -> Array:
        """An array from a user's saved state, made contiguous and moved to host memory."""
        return array


def trainable_changed(what: str) -> ValueError:
    """The error for a model whose trainable parameters have changed. ``what`` says how."""
    return ValueError(
        f"{what} since the session began. All nodes of a run exchange the same tensors: change "
        "the model before or after the session"
    )
