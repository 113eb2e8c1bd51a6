"""Which backend a model gets, and that choosing one imports no other framework."""

import subprocess
import sys
from collections import OrderedDict, UserDict
from types import MappingProxyType

import ml_dtypes
import mlx.nn
import numpy as np
import pytest
from tests.backend.devices import simulated
from tests.forked import output_of
from torch import nn

import gradientmail.backend
from gradientmail.backend import backend_for
from gradientmail.backend.mlx import MlxBackend
from gradientmail.backend.numpy.backend import NumpyBackend
from gradientmail.backend.torch.backend import TorchBackend
from gradientmail.backend.torch.pinned import PinnedPool


class Own(nn.Sequential):
    """A user's class, defined anywhere."""


@pytest.mark.parametrize("model", [nn.Linear(2, 2), Own()], ids=["torch's", "own"])
def test_a_torch_module_gets_the_torch_backend(model: object) -> None:
    assert isinstance(backend_for(model), TorchBackend)
    assert backend_for(model).name == "torch"


class OwnMlx(mlx.nn.Linear):
    """A user's subclass of MLX's module."""


@pytest.mark.parametrize("model", [mlx.nn.Linear(2, 2), OwnMlx(2, 2)], ids=["MLX's", "own"])
def test_an_mlx_module_gets_the_mlx_backend(model: object) -> None:
    assert isinstance(backend_for(model), MlxBackend)
    assert backend_for(model).name == "mlx"


@pytest.mark.parametrize(
    "model",
    [
        {"w": np.zeros(3)},
        OrderedDict(a=np.zeros(()), b=None),
        MappingProxyType({"w": np.zeros(2, bool)}),
        UserDict(w=np.zeros((2, 0), ml_dtypes.bfloat16)),
        {"w": np.ma.zeros(3)},
        {"w": np.float32(1.0)},
    ],
    ids=lambda model: type(model).__name__,
)
def test_a_mapping_with_an_array_gets_the_numpy_backend(model: object) -> None:
    """Even if some values cannot be trained, since that backend gives the better error."""
    assert isinstance(backend_for(model), NumpyBackend)
    assert backend_for(model).name == "numpy"


@pytest.mark.parametrize("model", [None, 3, "model", object(), {"w": 1}, dict, [np.zeros(3)]])
def test_anything_else_is_a_type_error_that_says_what_is_accepted(model: object) -> None:
    with pytest.raises(TypeError, match=r"a torch\.nn\.Module.* NumPy arrays, not a .*") as caught:
        backend_for(model)
    assert type(model).__qualname__ in str(caught.value)


@pytest.mark.parametrize("name", ["MlxBackend", "NumpyBackend", "TorchBackend"])
def test_backends_are_found_by_name(name: str) -> None:
    assert name in gradientmail.backend.__all__
    kind = getattr(gradientmail.backend, name)
    assert isinstance(kind(), gradientmail.backend.Backend)
    assert kind is getattr(gradientmail.backend, name)


def test_pinned_memory_lives_as_long_as_its_views() -> None:
    """The views outlive even their pool."""
    with simulated("cuda") as gpu:
        views = [PinnedPool(gpu.device).take(5_000_000)[10:30] for _ in range(4)]
    for index, view in enumerate(views):
        view[:] = bytes([index]) * 20
    assert [bytes(view) for view in views] == [bytes([index]) * 20 for index in range(4)]
    assert (views[0].format, views[0].readonly) == ("B", False)
    assert gpu.pinned == 4 * 2**23


def run_python(code: str) -> str:
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", code],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_refusing_an_object_loads_no_framework() -> None:
    code = """
import sys
from gradientmail.backend import backend_for
import gradientmail.core.algorithm.merge, gradientmail.core.algorithm.outer
for model in ({}, {"w": [1.0]}, 3):
    try:
        backend_for(model)
    except TypeError:
        print({"torch", "numpy", "mlx"} & set(sys.modules))
"""
    assert run_python(code) == "set()\n" * 3


@pytest.mark.full_size
def test_a_dict_of_arrays_loads_no_other_framework() -> None:
    code = """
import sys
import numpy
from gradientmail.backend import NumpyBackend, backend_for
assert type(backend_for({"w": numpy.zeros(3, "float32")})) is NumpyBackend
print({"torch", "mlx"} & set(sys.modules))
"""
    assert run_python(code) == "set()\n"


@pytest.mark.parametrize(
    ("module", "name", "package"),
    [
        ("torch", "TorchBackend", "torch"),
        ("mlx", "MlxBackend", "'mlx[cpu]'"),
    ],
)
@pytest.mark.one_case
def test_a_missing_framework_names_the_package(module: str, name: str, package: str) -> None:
    code = f"""
import sys
sys.modules["{module}"] = None
from gradientmail.errors import MissingExtra
try:
    from gradientmail.backend import {name}
except MissingExtra as error:
    print(error)
"""
    assert run_python(code) == (
        f"{module} is not installed; install it with: pip install {package}\n"
    )


@pytest.mark.full_size
def test_an_mlx_module_needs_no_torch() -> None:
    code = """
import sys
sys.modules["torch"] = None
import asyncio, mlx.core as mx, mlx.nn
import gradientmail as gm
model, box = mlx.nn.Linear(3, 2), gm.MemoryMailbox()
with gm.Session(
    model, algorithm=gm.DiLoCo(2, 1, in_flight=1, overlap_steps=0), mailbox=box, poll_interval=0.01
) as session:
    for _ in range(4):
        model.weight -= 1.0
        session.step(samples=1)
fresh = mlx.nn.Linear(3, 2)
print(gm.align(fresh, mailbox=box), bool((fresh.weight == model.weight).all()))
"""
    assert run_python(code) == "1 True\n"


@pytest.mark.full_size
def test_read_only_buffers_do_not_warn() -> None:
    code = """
from gradientmail.backend import TorchBackend
backend = TorchBackend()
read_only = backend.array(memoryview(bytes(64)), "F32", (4, 4))
from gradientmail.arithmetic.operations import sum_of_squares
from gradientmail.arithmetic.stored import Stored
print(sum_of_squares(backend.device, Stored("F32", 16, memoryview(bytes(64)))))
"""
    assert run_python(code) == "0.0\n"


@pytest.mark.skipif(sys.platform != "linux", reason="counts threads in /proc")
def test_background_arithmetic_leaves_the_threads_of_pytorch_idle() -> None:
    """PyTorch makes its threads the first time that it wants them."""
    code = """
import os, torch
from gradientmail.backend.torch import TorchBackend
from gradientmail.arithmetic import operations, stored
device, count = TorchBackend().default_device(), 2**21
torch.set_num_threads(2)
x, y = (stored.Stored("F32", count, memoryview(bytearray(4 * count))) for _ in range(2))
threads = lambda: len(os.listdir("/proc/self/task"))
before = threads()
operations.subtract(device, x, y, y), operations.dot(device, x, y)
after = threads()
torch.ones(count)
print(after - before, threads() > before, torch.get_num_threads())
"""
    assert output_of(code) == "0 True 2\n"
