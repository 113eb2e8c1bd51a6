"""The interface to a framework: reading and writing a model, and arithmetic on its tensors.

``Parameters`` is one model, used by its training thread. ``Backend`` is arithmetic over host
memory. Any thread may call it, but two calls must not use the same array at once. Arrays are views
of buffers that the caller owns, and results go into arrays that the caller passes. A tensor thus
stays in one place from the model to the store.

Arrays are contiguous. A backend processes them in few, long calls that release the interpreter's
lock, since each call takes the lock from the training loop. It may ``utils.pool.spread`` those
calls over the node's threads. Sums are float64. Equal inputs give equal bytes.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from functools import cache
from typing import Any

from gradientmail.backend.constants import Constant, constant_of
from gradientmail.backend.state import Checksum, State
from gradientmail.utils.buffers import HOST, BufferPool
from gradientmail.utils.schema import Schema

type Array = Any
"""A tensor of the backend's framework (``torch.Tensor``, ``numpy.ndarray``, …)."""

type Combination = Sequence[tuple[float, Array]]
"""The tensor ``Σ cᵢ·xᵢ``, as a sequence of terms. An empty sequence stands for the zero tensor."""

type WeightedSum = tuple[Sequence[float], Array]
"""A factor for each term of a sum, and the F32 array for the result."""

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

    def check_step(self) -> None:  # noqa: B027 - optional
        """Raise if a step must not be counted. Training thread, at every step: it must be quick."""

    def finish_steps(self) -> None:  # noqa: B027 - optional
        """Wait for the device's queued steps, if a copy would wait for them. Training thread.

        The time of those steps then does not count as the cost of the copy.
        """

    def spare_device(self) -> None:  # noqa: B027 - optional
        """From now on, hold no device memory while the model trains. Training thread."""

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
        they are, and autograd does not notice. It waits for the device only to copy from the host.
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

    def write_state(self, state: State) -> None:  # noqa: B027 - optional
        """Load the tensors of ``state`` that the model has."""

    def constants(self) -> Mapping[str, Constant]:
        """Describe the state's tensors before training. They pass through the host one by one."""
        frozen = self.fingerprints() if self.frozen_weights() else ()
        return {
            name: constant_of(self.read_state([name])[name], is_parameter=name in frozen)
            for name, checksum in self.checksums().items()
            if checksum.dtype
        }


class Backend(ABC):
    """The tensor operations that rounds need, implemented in one framework on host memory.

    ``bind`` wraps a model of that framework as ``Parameters``.
    """

    name: str

    @abstractmethod
    def bind(self, model: object) -> Parameters:
        """The trainable parameters of ``model``.

        Raises ``ValueError`` or ``TypeError`` with a message that says what is wrong.
        """

    def pool(self) -> BufferPool:
        """Host memory for fast copies to and from the bound model's device."""
        return HOST

    @property
    def has_threads(self) -> bool:
        """Whether one call already computes on many cores, so that a pool would multiply them."""
        return False

    def background(self) -> "Backend":
        """The backend that computes beside a model's training."""
        return self

    @abstractmethod
    def array(self, buffer: memoryview, dtype: str, shape: tuple[int, ...]) -> Array:
        """View ``buffer``, which holds exactly one tensor of this dtype and shape, as an array.

        The array keeps ``buffer`` alive. For ``F4``, ``shape`` counts elements, but the result is
        an array of bytes with two elements in each. ``buffer`` may be read-only if nothing is
        written to the array.
        """

    def part(self, array: Array, start: int, stop: int) -> Array:
        """A flat view of the elements from ``start`` to ``stop``. ``F4`` is not supported.

        The default works for arrays that have ``reshape``.
        """
        return array.reshape(-1)[start:stop]

    def on_host(self, array: Array) -> Array:
        """An array from a user's saved state, made contiguous and moved to host memory."""
        return array

    @abstractmethod
    def subtract(self, left: Array, right: Array, out: Array) -> None:
        """``out = left − right``, computed in fp32 and rounded to ``out``'s dtype (nearest even).

        The arrays have the same shape, and each is F32, F16 or BF16. ``out`` may be ``right``.
        """

    @abstractmethod
    def add(self, left: Array, right: Array, out: Array) -> None:
        """``out = left + right``, with the same rounding and requirements as ``subtract``."""

    @abstractmethod
    def sum_of_squares(self, x: Array) -> float:
        """``Σ x²`` of an F32, F16 or BF16 array, in float64.

        The result is finite if and only if every element is finite.
        """

    def is_finite(self, x: Array) -> bool:
        """Whether every element of an F32, F16 or BF16 array is finite. Override for speed."""
        return math.isfinite(self.sum_of_squares(x))

    @abstractmethod
    def clamp(self, x: Array, limit: float) -> None:
        """Clamp an F32, F16 or BF16 array to [−limit, limit], in place; NaN becomes 0.

        ``limit`` must be positive and exactly representable in the array's dtype.
        """

    @abstractmethod
    def dot(self, x: Array, y: Array) -> float:
        """``Σ x·y`` of two F32, F16 or BF16 arrays with finite elements, in float64."""

    def subtract_squares(self, left: Array, right: Array, out: Array) -> float:
        """``subtract``, then return ``sum_of_squares(out)``. A backend may do both in one pass."""
        self.subtract(left, right, out)
        return self.sum_of_squares(out)

    def dot_squares(self, x: Array, y: Array) -> tuple[float, float]:
        """Return ``dot(x, y)`` and ``sum_of_squares(y)``.

        ``x`` must be finite. If ``y`` is not, the sum of squares is not finite, and the dot product
        is undefined.
        """
        squares = self.sum_of_squares(y)
        if not math.isfinite(squares):
            return math.nan, squares
        return self.dot(x, y), squares

    @abstractmethod
    def accumulate(self, out: Array, x: Array, *, keep: float, scale: float) -> None:
        """``out = keep·out + scale·x``, where ``out`` is F32.

        If ``keep`` is 0, ``out`` is not read, and an F32 ``x`` may be ``out`` itself. Otherwise the
        two must not share memory.

        ``keep``, ``scale`` and each product are rounded to fp32 before the sum, so that exact
        opposites cancel exactly. ``scale`` may lie outside fp32's range. The result must still be
        correct if it lies inside that range.
        """

    @abstractmethod
    def combine(self, delta: Combination, out: Array) -> None:
        """``out = Σ cᵢ·xᵢ``, where ``out`` is F32. Each product is rounded before the sum.

        An empty sum is zero. The ``cᵢ`` may lie outside fp32's range, here and in ``nesterov``.
        """

    @abstractmethod
    def nesterov(
        self,
        delta: Combination,
        momentum: Array | None,
        master: Array,
        *,
        beta: float,
        lr: float,
        new_momentum: Array,
        new_master: Array,
    ) -> bool:
        """``m' = β·m + Δ`` and ``master' = master − lr·(Δ + β·m')``, in fp32, in one pass.

        Returns whether all of ``master'`` is finite.
        ``momentum=None`` is zero. ``master`` may be F32, F16 or BF16 (read as fp32); the outputs
        are F32. Each element's inputs are read before it is written, so outputs may reuse inputs.
        ``new_momentum`` may be ``momentum``. ``new_master`` may be ``master`` or an array of
        ``delta``, if that array is F32. No other arguments may share memory.
        """

    @abstractmethod
    def encode(self, x: Array, dtype: str, data: Array, scale: Array | None) -> None:
        """Write the F32 array ``x`` as ``dtype`` into ``data``, rounded to nearest even.

        ``F32``, ``F16`` and ``BF16`` have no ``scale``. The other formats store ``x / 2^k``. If all
        elements are zero, ``k`` is 0. Otherwise it is clamped to the range from −126 to 127.

        For ``F8_E4M3``, ``k = ⌊log2 max|x|⌋ − 7``, and ``scale`` is ``2^k`` as an F32 of shape ().

        ``F4`` is E2M1, as in the OCP Microscaling formats. ``x`` is flattened and zero-padded to
        blocks of 32. Each block has its own ``k = ⌊log2 max|x|⌋ − 2``, stored in ``scale`` as the
        byte ``k + 127``. Each byte of ``data`` holds two elements, the first in its low half. The
        codes 0 to 7 stand for the magnitudes 0, ½, 1, 1½, 2, 3, 4 and 6; larger ones become 6. A
        negative element adds 8 to its code.
        """

    @abstractmethod
    def decode(self, data: Array, dtype: str, scale: Array | None, out: Array) -> None:
        """Decode the output of ``encode`` exactly, into the F32 array ``out``."""

    def decoded_squares(
        self, data: Array, dtype: str, scale: Array, blank: Callable[[], Array]
    ) -> float:
        """The ``sum_of_squares`` of quantized ``data``. A backend may do without decoding it.

        ``blank`` allocates an F32 scratch array for the elements. The padding of ``F4`` may count.
        """
        decoded = blank()
        self.decode(data, dtype, scale, decoded)
        return self.sum_of_squares(decoded)

    def sum_decoded(
        self,
        terms: Sequence[tuple[Array, Array | None]],
        dtype: str,
        sums: Sequence[WeightedSum],
        blank: Callable[[], Array],
    ) -> None:
        """Write weighted sums of one or more ``terms``, rounded as by ``accumulate``, in order.

        A term is data of ``dtype`` with its scale, or with None in a plain format. ``blank``
        allocates an F32 scratch array of the shape of the sums.
        """
        decoded = cache(blank)
        for index, (data, scale) in enumerate(terms):
            if scale is not None:
                self.decode(data, dtype, scale, decoded())
            values = data if scale is None else decoded()
            keep = 1.0 if index else 0.0  # the first term overwrites what the arrays held
            for factors, out in sums:
                self.accumulate(out, values, keep=keep, scale=factors[index])

    def encode_difference(
        self,
        left: Array,
        right: Array,
        dtype: str,
        data: Array,
        scale: Array,
        blank: Callable[[], Array],
    ) -> bool:
        """Encode ``left − right`` in a quantized ``dtype``. A backend may do it in one pass.

        ``blank`` allocates an F32 scratch array of the shape of ``left``. Returns False if an
        element of the difference is not finite; ``data`` and ``scale`` are then undefined.
        """
        difference = blank()
        self.subtract(left, right, difference)
        self.encode(difference, dtype, data, scale)
        return math.isfinite(self.sum_of_squares(difference))

    def add_decoded(
        self,
        base: Array,
        data: Array,
        dtype: str,
        scale: Array,
        out: Array,
        blank: Callable[[], Array],
    ) -> None:
        """Decode the quantized ``data``, and write ``out = base + decoded``.

        ``blank`` allocates an F32 scratch array of the shape of ``base``.
        """
        decoded = blank()
        self.decode(data, dtype, scale, decoded)
        self.add(base, decoded, out)


def trainable_changed(what: str) -> ValueError:
    """The error for a model whose trainable parameters have changed. ``what`` says how."""
    return ValueError(
        f"{what} since the session began. All nodes of a run exchange the same tensors: change "
        "the model before or after the session"
    )


def fp32_factors(scale: float) -> list[float]:
    """Split ``scale`` into factors that each fit into fp32, to be applied one after another.

    A coefficient may lie outside fp32's range while its products with an array lie within it.
    Raises ``ValueError`` if ``scale`` is not finite.
    """
    if not math.isfinite(scale):
        raise ValueError(f"a coefficient must be finite, not {scale!r}")
    factors: list[float] = []
    while abs(scale) > 2.0**127:
        factors.append(2.0**100)
        scale *= 2.0**-100
    while 0.0 < abs(scale) < 2.0**-126:
        factors.append(2.0**-100)
        scale *= 2.0**100
    return [*factors, scale]
