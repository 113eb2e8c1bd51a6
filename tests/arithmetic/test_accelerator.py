"""A device computes only what it computes like the host, and only while it has the memory."""

import logging
import threading
from contextlib import nullcontext

import numpy as np
import pytest
import torch

from gradientmail.arithmetic import operations
from gradientmail.arithmetic.accelerator import Accelerator
from gradientmail.arithmetic.agreement import Agreement, agreement_of
from gradientmail.arithmetic.numpy.host import Host, NumpyLibrary
from gradientmail.arithmetic.stored import Stored
from gradientmail.backend import MlxBackend, TorchBackend
from gradientmail.utils.pool import Pool

TINY = np.float32(2.0**-126)


class Twin(Accelerator):
    """Computes by the formats' definitions, in NumPy."""

    name = "the twin"
    xp = NumpyLibrary()
    get = Host.get
    to_numpy = Host.to_numpy
    scope = nullcontext

    def __init__(self):
        self.threads = []

    def put(self, buffer, dtype):
        self.threads.append(threading.current_thread())
        return Host.put(self, buffer, dtype)


class Flushing(Twin):
    """Reads subnormal numbers as zero, as XLA and Metal do."""

    def put(self, buffer, dtype):
        array = super().put(buffer, dtype)
        return np.where(abs(array) < TINY, array * 0, array) if dtype == "F32" else array


class RoundingTiesUp(Twin):
    def __init__(self):
        super().__init__()
        self.xp = NumpyLibrary()
        self.xp.round = lambda x: np.floor(x + np.float32(0.5))


class MultiplyingInHalf(Twin):
    def __init__(self):
        super().__init__()
        self.xp = NumpyLibrary()
        self.xp.matmul_dtype = np.float16


class LackingAnOperation(Twin):
    def decode_f4(self, data, scales):
        raise NotImplementedError("no kernel for take")


def stored(*values):
    return Stored("F32", len(values), np.array(values, np.float32).data.cast("B"))


def numbers(tensor):
    return tensor.data.cast("f").tolist()


def uses(device, operation):
    """Whether ``device`` computes ``operation`` itself, once it has been checked."""
    operations.sum_of_squares(device, stored(1.0))
    device.threads.clear()
    operation(device, stored(1.0), stored(2.0), stored(0.0))
    return bool(device.threads)


@pytest.mark.parametrize("device", [Twin(), TorchBackend().device, MlxBackend().device])
def test_the_definitions_in_every_library_agree_with_numpys_codecs(device):
    assert agreement_of(device._in_scope) is Agreement.FULL


def test_a_sound_device_computes_everything_and_says_so_once(caplog):
    caplog.set_level(logging.INFO)
    device = Twin()
    assert (uses(device, operations.subtract), uses(device, operations.add)) == (True, True)
    [line] = caplog.messages
    assert "the twin" in line
    assert "backend=NumpyBackend()" in line


def test_a_device_that_flushes_subnormals_leaves_the_global_weights_to_the_host():
    device = Flushing()
    assert (uses(device, operations.subtract), uses(device, operations.add)) == (True, False)
    out = stored(1.0)
    operations.add(device, stored(1e-39), stored(0.0), out)
    assert numbers(out) == numbers(stored(1e-39))


@pytest.mark.parametrize("kind", [RoundingTiesUp, MultiplyingInHalf, LackingAnOperation])
def test_a_device_that_differs_computes_nothing_and_warns_once(kind, caplog):
    device = kind()
    assert (uses(device, operations.subtract), uses(device, operations.add)) == (False, False)
    [line] = caplog.messages
    assert "not on the twin" in line


def test_a_chunk_that_finds_no_memory_is_computed_once_on_the_host(monkeypatch):
    device = Twin()
    device.chunk_size = 2
    assert uses(device, operations.add)
    fits = iter([True, False, True])

    def get(copies):
        if not next(fits):
            raise MemoryError
        Host.get(device, copies)

    monkeypatch.setattr(device, "get", get)
    x = stored(1, 2, 3, 4, 5)
    assert operations.add(device, x, x, x)
    assert numbers(x) == [2, 4, 6, 8, 10]


def test_all_of_a_pools_threads_use_the_device_through_one():
    device = Twin()
    device.chunk_size = 1
    x = stored(*range(50))
    pool = Pool(3, "test")
    assert pool.run(lambda: operations.sum_of_squares(device, x)) == sum(n * n for n in range(50))
    pool.others.shutdown()
    assert len(set(device.threads)) == 1


@pytest.mark.parametrize("count", [20_000, 100_003, 600_001])
def test_pytorchs_sums_do_not_depend_on_its_number_of_threads(count):
    """From 32,768 elements on, PyTorch may sum on several threads, in another order."""
    values = np.random.default_rng(count).standard_normal((2, count), np.float32)
    x, y = (Stored("F32", count, row.data.cast("B")) for row in values)
    device = TorchBackend().device
    found = set()
    for number in (1, 2, 3):

        def sums(chosen, number=number):
            before = torch.get_num_threads()
            torch.set_num_threads(number)  # on the device's own thread
            try:
                chunk = chosen.chunk(0, count)
                left = chunk.read(x)
                return chunk.dot(left, left), chunk.dot(left, chunk.read(y))
            finally:
                torch.set_num_threads(before)

        found.add(device.run(sums, count))
    assert len(found) == 1
