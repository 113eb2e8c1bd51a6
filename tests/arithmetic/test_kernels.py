"""The fused kernels: by the contract, beside NumPy's bytes, and how a process gets them."""

import asyncio
import os
import subprocess
import sys
import threading
from functools import cache

import ml_dtypes
import numpy as np
import pytest
from tests.backend.contract.formats import BackendFormats
from tests.backend.contract.limits import BackendRange

import gradientmail as gm
from gradientmail.arithmetic.chunks import Chunk
from gradientmail.arithmetic.numpy import compiler
from gradientmail.arithmetic.numpy.compiler import ENOUGH, LARGE, Compiler, arithmetic_line
from gradientmail.arithmetic.numpy.host import Host
from gradientmail.arithmetic.operations import convert
from gradientmail.arithmetic.stored import Stored
from gradientmail.backend import NumpyBackend
from gradientmail.node.records import ExtendedRound
from gradientmail.verification import verify


@cache
def fused():
    backend = NumpyBackend()
    backend.device = Host()
    backend.device.compiler = Compiler()
    backend.device.compiler.load()
    return backend


def reference():
    backend = NumpyBackend()
    backend.device = Host()
    backend.device.compiler = Compiler()
    return backend


@pytest.mark.each_value
class TestKernels(BackendFormats, BackendRange):
    def make_backend(self):
        return fused()


@pytest.mark.parametrize("make_backend", [fused, reference])
@pytest.mark.parametrize("size", [1, 33, 5000])
def test_the_shortcuts_for_f4_give_the_results_of_decoding(make_backend, size):
    device = make_backend().device
    random = np.random.default_rng(size)
    blocks = -(-size // 32)
    tensors = []
    for _ in range(3):
        values = np.ldexp(random.standard_normal(size, np.float32), random.integers(-9, 9))
        data, scales = (memoryview(bytearray(count)) for count in (16 * blocks, blocks))
        encoded = Stored("F4", size, data, scales)
        convert(device, Stored("F32", size, values.data.cast("B")), encoded)
        tensors.append(encoded)
    shortcut = device.chunk(0, size)
    definition = Chunk(device, 0, size)
    factors = [(0.3, -0.7, 0.0), (1e-3, 2.0, 5.0)]
    found, expected = (each.weighted_sums(tensors, factors) for each in (shortcut, definition))
    assert np.array(found).tobytes() == np.array(expected).tobytes()
    squares = np.square(definition.read(tensors[0]), dtype=np.float64).sum()
    assert device.squares_of_f4(tensors[0]) == pytest.approx(squares, rel=1e-12)


def train(backend, dtype):
    """Three nodes take turns in a run whose schedule is fixed. Return its mailbox and records."""
    mailbox = gm.MemoryMailbox()
    formats = {"delta_dtype": "F4", "commit_dtype": "F4", "merge": gm.Spectral(), "keep_every": 1}
    algorithm = gm.DiLoCo(2, 1, overlap_steps=1, quorum_size=3, sync_warmup=0, **formats)
    options = {"algorithm": algorithm, "backend": backend, "poll_interval": 0.005, "callbacks": ()}
    models = [{"matrix": np.ones((71, 67), dtype), "odd": np.ones(3, dtype)} for _ in range(3)]
    sessions = [
        gm.Session(model, mailbox, learner_id=f"n{index}", **options)
        for index, model in enumerate(models)
    ]
    random = np.random.default_rng(0)
    with sessions[0], sessions[1], sessions[2]:
        for _ in range(7):
            for model, session in zip(models, sessions, strict=True):
                for array in model.values():
                    array[:] += random.normal(0, 0.1, array.shape).astype(dtype)
                session.step(samples=1)
    keys = asyncio.run(mailbox.list("rounds/"))
    return mailbox, [ExtendedRound.from_bytes(asyncio.run(mailbox.get(key))) for key in keys[:3]]


@pytest.mark.parametrize("dtype", [ml_dtypes.bfloat16, np.float32, np.float16])
@pytest.mark.one_case
def test_a_run_commits_the_same_bytes_on_both_paths_and_each_verifies_the_other(dtype):
    commits = []
    for trains, checks in ((fused(), reference()), (reference(), fused())):
        mailbox, records = train(trains, dtype)
        commits.append([(x.theta, x.outer, x.update, x.cosine) for x in records])
        report = asyncio.run(verify(mailbox, backend=checks))
        assert report.violations == ()
        assert report.recomputed + report.consistent > 0
    assert len(commits[0]) == 3
    assert commits[0] == commits[1]


def loading_threads():
    return [thread for thread in threading.enumerate() if thread.name == "gradientmail-kernels"]


def after_enough_work():
    ours = Compiler()
    ours.kernels_for(ENOUGH)
    for thread in loading_threads():
        thread.join()
    return ours.kernels_for(ENOUGH)


def test_a_small_model_or_a_short_run_compiles_nothing():
    ours = Compiler()
    for _ in range(2 * ENOUGH // LARGE):
        ours.kernels_for(LARGE - 1)
    assert ours.kernels_for(ENOUGH - 1) is None
    assert not loading_threads()


@pytest.mark.parametrize(("progress", "compiles"), [(0.0, True), (0.3, True), (0.4, False)])
def test_a_job_that_would_end_before_they_pay_compiles_nothing(progress, compiles, monkeypatch):
    begun = []
    monkeypatch.setattr(Compiler, "_run", lambda _: begun.append(True))
    ours = Compiler()
    ours.progress = progress
    ours.kernels_for(ENOUGH)
    for thread in loading_threads():
        thread.join()
    assert bool(begun) is compiles


def test_the_compiler_hears_how_far_the_job_is(tmp_path, monkeypatch):
    monkeypatch.setattr(compiler.COMPILER, "progress", 0.0)
    model = {"weights": np.zeros(4, np.float32)}
    algorithm = gm.DiLoCo(1, 1, overlap_steps=0, total_samples=10)
    with gm.Session(model, tmp_path, algorithm=algorithm) as session:
        for _ in range(6):
            session.step(samples=1)
        assert 0.4 <= compiler.COMPILER.progress <= 0.6


def test_without_numba_numpy_goes_on_and_the_doctor_says_so(monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, "numba", None)
    assert after_enough_work() is None
    assert not [record for record in caplog.records if record.levelname == "WARNING"]
    assert "pip install numba" in arithmetic_line()


def test_kernels_that_fail_draw_one_warning(monkeypatch, caplog, tmp_path):
    (tmp_path / "broken_kernels.py").write_text("raise ImportError('needs an older NumPy')")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(compiler, "KERNELS", "broken_kernels")
    assert after_enough_work() is None
    (warning,) = caplog.messages
    assert "needs an older NumPy" in warning


SLOW_KERNELS = """
import os, sys, time
if hasattr(sys, "loading"):  # not in the child that compiles
    sys.loading.set()
    time.sleep(0.3)
    print("loaded", flush=True)
"""
PROGRAM = """
import os, sys, threading
from gradientmail.arithmetic.numpy import compiler
compiler.KERNELS = "slow_kernels"
sys.loading = threading.Event()
assert compiler.COMPILER.kernels_for(compiler.ENOUGH) is None
assert sys.loading.wait(60)
if sys.argv[1] == "fork":
    if not os.fork():
        print("forked", flush=True)
        os._exit(0)
    os.wait()
"""


@pytest.mark.parametrize(("end", "lines"), [("fork", "loaded\nforked\n"), ("exit", "loaded\n")])
def test_a_fork_and_the_exit_wait_until_the_kernels_have_loaded(end, lines, tmp_path):
    (tmp_path / "slow_kernels.py").write_text(SLOW_KERNELS)
    command = [sys.executable, "-c", PROGRAM, end]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert ended.stdout == lines


ONE_KERNEL = """
import numba
@numba.njit("i8(i8)", cache=True)
def double(x):
    return 2 * x
"""
PRINT_CACHE_HITS = """
import sys, threading
from gradientmail.arithmetic.numpy import compiler
compiler.KERNELS, name = sys.argv[1:]
compiler.COMPILER.kernels_for(compiler.ENOUGH)
threading.enumerate()[-1].join()
kernels = compiler.COMPILER.kernels_for(1)
print(kernels and getattr(kernels, name).stats.cache_hits.total())
"""


def cache_hits(module, kernel, locator, folder):
    command = [sys.executable, "-c", PRINT_CACHE_HITS, module, kernel]
    settings = {"NUMBA_CACHE_LOCATOR_CLASSES": locator, "NUMBA_CACHE_DIR": "/dev/null/cache"}
    return subprocess.check_output(command, cwd=folder, env=os.environ | settings, text=True)


@pytest.mark.full_size
def test_kernels_in_a_read_only_folder_are_loaded_from_a_temporary_cache(tmp_path):
    (tmp_path / "one_kernel.py").write_text(ONE_KERNEL)
    (tmp_path / "__pycache__").touch()  # not even root can write below a file
    assert cache_hits("one_kernel", "double", "InTreeCacheLocator", tmp_path) == "1\n"


@pytest.mark.full_size
def test_the_training_process_compiles_nothing_if_no_folder_can_hold_a_cache(tmp_path):
    assert (
        cache_hits(compiler.KERNELS, "decode_f4", "UserProvidedCacheLocator", tmp_path) == "None\n"
    )
