"""The part of the backend contract about models: how parameters are read and written."""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import pytest
from tests.backend.contract.arithmetic import DTYPES, assert_near, wide
from tests.backend.contract.values import (
    Floats,
    Placed,
    blank,
    draw,
    put,
    put_bytes,
    raw,
)

from gradientmail.backend.base import Backend, Parameters
from gradientmail.backend.slicing import taking_slices
from gradientmail.utils.schema import TensorSpec
from gradientmail.utils.slices import slice_of

type Tensors = Mapping[str, tuple[str, Floats]]
"""Maps each parameter's name to its dtype (F32, F16 or BF16) and values. Names have no dots."""

SPECS = (
    TensorSpec("brain", "BF16", (2, 3)),
    TensorSpec("empty", "F32", (0, 3)),
    TensorSpec("plain", "F32", (33, 5)),
    TensorSpec("scalar", "F32", ()),
    TensorSpec("short", "F16", (4,)),
)
ROUNDING = {"F32": 1e-6, "F16": 1e-3, "BF16": 8e-3}
every_mixing = pytest.mark.parametrize("mixing", [0.0, 0.25, 0.5, 0.75])


def drawn(seed: int) -> dict[str, tuple[str, Floats]]:
    """Random values for all of ``SPECS``. The names are deliberately not in sorted order."""
    return {spec.name: (spec.dtype, draw(spec.shape, seed, spec.dtype)) for spec in reversed(SPECS)}


def _arrays(placed: Mapping[str, Placed]) -> dict[str, Any]:
    return {name: tensor.array for name, tensor in placed.items()}


def _check_bytes(placed: Mapping[str, Placed], tensors: Tensors) -> None:
    for name, (dtype, values) in tensors.items():
        assert placed[name].bytes() == raw(values, dtype), name


class BackendParameters(ABC):
    """Tests of ``Backend.bind`` and of the ``Parameters`` that it returns."""

    @abstractmethod
    def make_backend(self) -> Backend:
        """The backend under test."""

    @abstractmethod
    def make_model(self, tensors: Tensors) -> Any:
        """A model of the framework with exactly these trainable parameters."""

    @abstractmethod
    def read_model(self, model: Any) -> Mapping[str, Floats]:
        """A copy of the values of ``model``'s parameters, by name, as fp32."""

    def bound(self, tensors: Tensors) -> tuple[Any, Parameters]:
        """Make a model of ``tensors``, and return it with its bound parameters."""
        model = self.make_model(tensors)
        return model, self.make_backend().bind(model)

    def placed(self, tensors: Tensors) -> dict[str, Placed]:
        """Copy ``tensors`` into arrays of the backend."""
        backend = self.make_backend()
        return {name: put(backend, values, dtype) for name, (dtype, values) in tensors.items()}

    def blanks(self) -> dict[str, Placed]:
        """Output arrays for all parameters, filled with NaN."""
        return {spec.name: blank(self.make_backend(), spec.dtype, spec.shape) for spec in SPECS}

    def check_model(self, model: Any, tensors: Tensors) -> None:
        """Assert that the model's parameters have exactly the values in ``tensors``."""
        found = self.read_model(model)
        assert found.keys() == tensors.keys()
        for name, (dtype, values) in tensors.items():
            assert found[name].shape == values.shape, name
            assert raw(found[name], dtype) == raw(values, dtype), name

    def test_schema_is_sorted_by_name(self) -> None:
        """The schema has dtypes and shapes, and includes 0-d and empty parameters."""
        _, parameters = self.bound(drawn(seed=1))
        assert parameters.schema == SPECS

    @pytest.mark.parametrize("how", ["apply", "mix", "carry"])
    def test_a_slice_is_read_and_written_alone(self, how: str) -> None:
        """The other rows keep their values, whether or not the backend ``takes_slices``."""
        values = np.arange(40, dtype=np.float32).reshape(10, 4)
        model, own = self.bound({"plain": ("F32", values.copy())})
        backend = self.make_backend()
        spec = slice_of(own.schema[0], start=3, stop=7)
        parameters = taking_slices(own, backend, {spec.name: spec})
        out = blank(backend, "F32", spec.shape)
        parameters.capture({spec.name: out.array})()
        assert out.bytes() == raw(values[3:7], "F32")

        commit = parameters.stage({spec.name: put(backend, values[3:7] + 8, "F32").array})
        origin = parameters.stage({spec.name: put(backend, values[3:7] - 2, "F32").array})
        if how == "carry":
            values[3:7] += 9 if parameters.carry_over(commit, origin, 0.5) else 8
        else:
            mixing = 0.5 if how == "mix" else 0.0
            parameters.apply(commit, mixing=mixing)
            values[3:7] += 8 * (1 - mixing)
        self.check_model(model, {"plain": ("F32", values)})

    def test_capture_copies(self) -> None:
        """``capture`` copies only the requested parameters: all, some or none."""
        tensors = drawn(seed=2)
        model, parameters = self.bound(tensors)
        out = self.blanks()
        wait = parameters.capture(_arrays(out))
        wait()
        _check_bytes(out, tensors)
        some = self.blanks()
        wait = parameters.capture({"short": some["short"].array})
        wait()
        assert some["short"].bytes() == raw(tensors["short"][1], "F16")
        assert some["plain"].bytes() == b"\xff" * len(some["plain"].bytes())
        wait = parameters.capture({})
        wait()
        self.check_model(model, tensors)

    def test_capture_is_of_that_moment(self) -> None:
        """``capture`` copies the values that the model has at the time of the call.

        Another thread may wait for the copy later. An ``apply`` in between must not change the
        copy.
        """
        before = drawn(seed=3)
        after = drawn(seed=4)
        model, parameters = self.bound(before)
        out = self.blanks()
        wait = parameters.capture(_arrays(out))
        self._apply(parameters, after)
        on_another_thread(wait)
        wait()
        _check_bytes(out, before)
        self.check_model(model, after)

    def test_apply_sets_the_parameters(self) -> None:
        """``apply`` writes the given parameters, and leaves the others unchanged."""
        first = drawn(seed=5)
        second = drawn(seed=6)
        model, parameters = self.bound(drawn(seed=7))
        self._apply(parameters, first)
        self.check_model(model, first)
        self._apply(parameters, {"brain": second["brain"], "empty": second["empty"]})
        self.check_model(model, {**first, "brain": second["brain"]})

    def test_staged_on_another_thread(self) -> None:
        """``stage`` works on another thread, which is how a node calls it."""
        tensors = drawn(seed=8)
        model, parameters = self.bound(drawn(seed=9))
        arrays = _arrays(self.placed(tensors))
        parameters.apply(on_another_thread(lambda: parameters.stage(arrays)))
        self.check_model(model, tensors)

    @pytest.mark.parametrize("share", [0.0, 0.5, 1.0])
    def test_carry_over_adds_a_share_of_the_way(self, share: float) -> None:
        """``carry_over`` writes ``Θ + share·(θ − origin)`` in every dtype.

        It does not change the arrays of Θ or of the origin.
        """
        now = drawn(seed=12)
        origin = drawn(seed=13)
        target = drawn(seed=14)
        model, parameters = self.bound(now)
        placed_target = self.placed(target)
        placed_origin = self.placed(origin)
        staged_target = parameters.stage(_arrays(placed_target))
        staged_origin = parameters.stage(_arrays(placed_origin))
        assert parameters.carry_over(staged_target, staged_origin, share)
        found = self.read_model(model)
        for name, (dtype, values) in now.items():
            way = wide(values) - wide(origin[name][1])
            bound = 3 * ROUNDING[dtype]
            expected = wide(target[name][1]) + share * way
            assert_near(found[name], expected, rtol=bound, atol=bound)
        _check_bytes(placed_target, target)
        _check_bytes(placed_origin, origin)

    def test_carry_over_of_no_step_is_the_commit(self) -> None:
        """If θ equals the origin, ``carry_over`` writes exactly Θ."""
        now = drawn(seed=15)
        target = drawn(seed=16)
        model, parameters = self.bound(now)
        origin = parameters.stage(_arrays(self.placed(now)))
        staged = parameters.stage(_arrays(self.placed(target)))
        assert parameters.carry_over(staged, origin, 0.7)
        self.check_model(model, target)

    @every_mixing
    def test_apply_mixes(self, mixing: float) -> None:
        """``apply`` writes ``mixing·θ + (1−mixing)·Θ`` in every dtype."""
        before = drawn(seed=10)
        target = drawn(seed=11)
        model, parameters = self.bound(before)
        self._apply(parameters, target, mixing=mixing)
        found = self.read_model(model)
        for name, (dtype, values) in before.items():
            expected = mixing * wide(values) + (1.0 - mixing) * wide(target[name][1])
            bound = ROUNDING[dtype]
            assert_near(found[name], expected, rtol=bound, atol=bound)

    @every_mixing
    def test_the_largest_values_mix_to_themselves(self, mixing: float) -> None:
        """When ``apply`` mixes a dtype's largest values, no intermediate result overflows."""
        most = {"F32": np.finfo(np.float32).max, "F16": 65504.0, "BF16": 2.0**127 * (2 - 2.0**-7)}
        tensors = {dtype.lower(): (dtype, np.full(70, most[dtype], np.float32)) for dtype in DTYPES}
        model, parameters = self.bound(tensors)
        self._apply(parameters, tensors, mixing=mixing)
        assert parameters.not_finite() == []
        for name, values in self.read_model(model).items():
            expected = wide(tensors[name][1])
            assert_near(values, expected, rtol=ROUNDING[name.upper()], atol=0.0)

    @every_mixing
    def test_read_only_arrays_can_be_applied(self, mixing: float) -> None:
        """``stage`` and ``apply`` accept read-only arrays, since a fetched payload is read-only."""
        before = drawn(seed=12)
        target = drawn(seed=13)
        model, parameters = self.bound(before)
        arrays = {
            name: put_bytes(self.make_backend(), raw(values, dtype), dtype, values.shape).array
            for name, (dtype, values) in target.items()
        }
        parameters.apply(parameters.stage(arrays), mixing=mixing)
        if mixing == 0.0:
            self.check_model(model, target)

    @every_mixing
    def test_buffers_are_the_callers_again(self, mixing: float) -> None:
        """Writing into the arrays after a capture or an apply never changes the model."""
        before = drawn(seed=14)
        target = drawn(seed=15)
        model, parameters = self.bound(before)
        out = self.blanks()
        placed = self.placed(target)
        wait = parameters.capture(_arrays(out))
        wait()
        staged = parameters.stage(_arrays(placed))
        parameters.apply(staged, mixing=mixing)
        self.read_model(model)  # forces lazy evaluation
        mixed = self.read_model(model)
        expected = {name: (dtype, mixed[name]) for name, (dtype, _) in target.items()}
        for tensor in (*out.values(), *placed.values()):
            tensor.memory[:] = b"\x42" * tensor.memory.nbytes
        self.check_model(model, expected)
        again = self.blanks()
        wait = parameters.capture(_arrays(again))
        wait()
        _check_bytes(again, expected)

    @pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
    def test_not_finite_names_the_parameters(self, bad: float) -> None:
        """``not_finite`` returns sorted names, and none once finite values have been applied."""
        clean = drawn(seed=16)
        spoiled = {name: (dtype, values.copy()) for name, (dtype, values) in clean.items()}
        for name in ("scalar", "short", "brain"):
            _, values = spoiled[name]
            values.flat[-1] = bad
        model, parameters = self.bound(spoiled)
        assert parameters.not_finite() == ["brain", "scalar", "short"]
        self._apply(parameters, clean)
        assert parameters.not_finite() == []
        self.check_model(model, clean)

    @pytest.mark.parametrize("thing", [None, 3, "model", object(), [1.0], 2.5])
    def test_what_is_no_model_is_a_type_error(self, thing: object) -> None:
        """``bind`` refuses other objects with a ``TypeError`` that says what a model is."""
        with pytest.raises(TypeError, match=r"a model is .*, not a"):
            self.make_backend().bind(thing)

    def test_arrays_are_views_of_their_buffer(self) -> None:
        """Arrays share their buffer and keep it alive."""
        backend = self.make_backend()
        for dtype in ("F32", "F16", "BF16", "F8_E4M3", "F8_E8M0"):
            for shape in ((64,), (2, 32), (0,), (0, 64)):
                assert blank(backend, dtype, shape).array is not None
        for dtype in DTYPES:
            out = blank(backend, dtype, (3, 5))
            out.array[...] = 0
            assert out.bytes() == bytes(len(out.bytes()))
        ones = np.ones(1000, np.float32)
        arrays = [put(backend, ones).array for _ in range(50)]
        assert [float(array.sum()) for array in arrays] == [1000.0] * 50

    @pytest.mark.parametrize("nbytes", [1, 4096, 100_001])
    def test_allocated_memory_is_writable_and_of_that_size(self, nbytes: int) -> None:
        """``pool().take`` returns a writable view of bytes. Its initial content is unspecified."""
        memory = self.make_backend().pool().take(nbytes)
        memory[:] = b"\x7f" * nbytes
        assert (memory.nbytes, memory.format, memory.readonly) == (nbytes, "B", False)

    def _apply(self, parameters: Parameters, tensors: Tensors, mixing: float = 0.0) -> None:
        arrays = _arrays(self.placed(tensors))
        parameters.apply(parameters.stage(arrays), mixing=mixing)


def on_another_thread[T](call: Callable[[], T]) -> T:
    """Run ``call`` on another thread and return its result."""
    found: list[T] = []
    thread = threading.Thread(target=lambda: found.append(call()))
    thread.start()
    thread.join()
    assert found, "the call failed on another thread"
    return found[0]
