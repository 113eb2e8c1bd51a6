"""A CUDA device whose streams run as late as they may, and on which whole scripts can train.

The tensors are those of ``devices.py``, but each kernel goes through its stream's queue:

* The default stream runs a kernel at once, unless it is busy. ``torch.mm(out=)`` makes it busy
  until something waits for it. A side stream runs only when something waits for it.
* A stream that another one waits for then runs on as far as it can, and so overtakes the other.
* New memory holds NaN. So does freed memory, as soon as the allocator might hand it out again.
* A non-blocking copy is always asynchronous, as if all host memory were pinned.

Autocast, ``GradScaler`` and fused optimizers run their kernels for the CPU.
"""

import math
import os
import threading
import traceback
import weakref
from collections import deque
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from unittest.mock import patch

import torch
import torch._dynamo  # the first optimizer would import it while torch.cuda is patched
from tests.backend.devices import OnGpu, with_memory
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

aten = torch.ops.aten
DEVICE = torch.device("cuda", 0)
FACTORIES = ("empty", "empty_like", "full", "ones", "randint", "zeros", "zeros_like")
VIEWS = ("reshape", "swapaxes", "view", "__getitem__")
LIBRARY = f"{os.sep}src{os.sep}gradientmail{os.sep}"
_lock = threading.RLock()


class Stream:
    def __init__(self, *_, priority=0):
        self.queue = deque()
        """Kernels to call, and marks to wait for."""

    def mark(self):
        mark = Mark(self)
        self.queue.append(mark.set)
        return mark

    def wait_stream(self, other):
        self.queue.append(other.mark())

    def wait_event(self, event):
        self.queue.append(event.mark)

    def advance(self):
        """Run the next item, after any stream that it waits for."""
        item = self.queue[0]
        if isinstance(item, Mark):
            item.reach()
            item.stream.run_until_blocked()
        self._run_next()

    def run_until_blocked(self):
        while self.queue and getattr(self.queue[0], "is_reached", True):
            self._run_next()

    def _run_next(self):
        item = self.queue.popleft()
        if not isinstance(item, Mark):
            with torch._C._DisableTorchDispatch(), torch._C._DisableAutocast():
                item()


class Mark:
    """A place in a stream's queue."""

    def __init__(self, stream):
        self.stream = stream
        self.is_reached = False

    def set(self):
        self.is_reached = True

    def reach(self):
        with _lock:
            while not self.is_reached:
                self.stream.advance()


class Event:
    def __init__(self, **_):
        self.mark = None

    def record(self, stream):
        with _lock:
            self.mark = stream.mark()

    def query(self):
        return self.mark is None or self.mark.is_reached

    def synchronize(self):
        if not self.query():
            OnLateGpu.gpu.note_wait()
        self.mark.reach()


class LateGpu:
    device = DEVICE

    def __init__(self):
        self.threads = set()
        self.default_stream = Stream()
        self.kernels = set()
        """Those that were launched."""
        self.free = 2**36
        self.waits = []
        """The library's innermost functions at each time that the main thread has waited."""
        self._current = threading.local()

    def note_wait(self):
        if threading.current_thread() is threading.main_thread():
            ours = [one.name for one in traceback.extract_stack() if LIBRARY in one.filename]
            self.waits += [ours[-3:]] if ours else []

    def current_stream(self, *_):
        return getattr(self._current, "stream", self.default_stream)

    @contextmanager
    def on_stream(self, stream):
        before = self.current_stream()
        self._current.stream = stream
        try:
            yield
        finally:
            self._current.stream = before

    def synchronize(self):
        self.note_wait()
        with _lock:
            self.current_stream().mark().reach()

    def upload(self, tensor):
        """Allocate for a non-blocking upload or for ``new_empty``. Only this memory is reused."""
        with torch._C._DisableTorchDispatch():
            memory = _spoil(torch.empty_like(tensor))
            allocated = memory.detach().as_subclass(OnLateGpu)
        allocated.used_on = []
        weakref.finalize(allocated, _reuse, memory, self.current_stream(), allocated.used_on)
        return allocated


def _reuse(memory, stream, used_on):
    """The allocator gives freed memory to its own stream, once the recorded streams are done."""
    for other in used_on:
        stream.wait_stream(other)
    stream.queue.append(partial(_spoil, memory))


def _spoil(tensor):
    return tensor.fill_(math.nan if tensor.is_floating_point() else 0)


class Queueing(TorchDispatchMode):
    def __torch_dispatch__(self, kernel, types, arguments=(), options=None):
        options = options or {}
        gpu = OnLateGpu.gpu
        gpu.kernels.add(kernel.overloadpacket.__name__)
        stream = gpu.current_stream()
        if kernel is aten.mm.out:
            stream.mark()
            return options["out"]
        if kernel is aten._local_scalar_dense.default:
            gpu.synchronize()
        is_idle = stream is gpu.default_stream and not stream.queue
        if is_idle or kernel.is_view or kernel is aten._local_scalar_dense.default:
            return kernel(*arguments, **options)

        # Aliases keep the memory, but let the script's own tensors be freed.
        held, held_options = tree_map_only(torch.Tensor, aten.detach, (arguments, options))
        launch = partial(kernel, *held, **held_options)
        if kernel._schema.is_mutable:
            stream.queue.append(launch)
            return options.get("out", arguments[0]) if kernel._schema.returns else None
        # A run on copies gives the shapes. Batch norm writes to its inputs without declaring it.
        shaped = kernel(*tree_map_only(torch.Tensor, aten.clone, held), **held_options)
        outputs = tree_map_only(torch.Tensor, _spoil, shaped)
        targets = tree_map_only(torch.Tensor, aten.detach, outputs)
        stream.queue.append(lambda: _copy(targets, launch()))
        return outputs


def _copy(targets, sources):
    for target, source in zip(tree_leaves(targets), tree_leaves(sources), strict=True):
        if target is not None:
            target.copy_(source)


class OnLateGpu(OnGpu):
    def record_stream(self, stream):
        getattr(self, "used_on", []).append(stream)  # a kernel's result is never reused

    def __deepcopy__(self, _):
        copy = self.detach().clone()
        is_parameter = isinstance(self, torch.nn.Parameter)
        return torch.nn.Parameter(copy, self.requires_grad) if is_parameter else copy

    def to(self, target=None, *_, non_blocking=False, device=None, **__):
        if isinstance(target, OnLateGpu):
            target = target.dtype
        target = target or device
        # PyTorch's optimizers ask for their parameters' true device, and need not wait for it.
        if non_blocking and isinstance(target, torch.device):
            return self
        return super().to(target, non_blocking=non_blocking)

    def cpu(self, non_blocking=False):
        host = _spoil(torch.empty(self.shape, dtype=self.dtype))
        return host.copy_(self.detach(), non_blocking=non_blocking)

    @classmethod
    def __torch_function__(cls, function, types, arguments=(), options=None):
        name = function.__name__
        if name == "_has_compatible_shallow_copy_type":  # so ``Module.to`` makes new parameters
            return False
        with _lock:
            if name == "tolist":
                cls.gpu.synchronize()
            with Queueing():
                result = super().__torch_function__(function, types, arguments, options)
            if name in VIEWS:
                result.viewed = arguments[0]  # as on a real device, a view keeps the memory
            blocks = name in ("copy_", "_foreach_copy_") and not (options or {}).get("non_blocking")
            if blocks and not all(isinstance(leaf, cls) for leaf in tree_leaves(arguments[:2])):
                cls.gpu.synchronize()
            return result


def _is_cuda(device):
    return isinstance(device, str | torch.device) and torch.device(device).type == "cuda"


def _factory(plain, *arguments, device=None, pin_memory=False, **options):
    if not _is_cuda(device):
        return plain(*arguments, device=device, **options)
    return plain(*arguments, **options).as_subclass(OnLateGpu)


@contextmanager
def simulated_late():
    """Within the block, the device ``cuda`` works."""
    gpu = OnLateGpu.gpu = LateGpu()
    plain_to = torch.Tensor.to
    autocast = torch.autocast

    def to(tensor, *arguments, **options):
        if not (arguments and _is_cuda(arguments[0])):
            return plain_to(tensor, *arguments, **options)
        if len(arguments) > 1 and arguments[1] is not None:
            tensor = plain_to(tensor, arguments[1])
        if options.get("non_blocking"):
            return gpu.upload(tensor).copy_(tensor, non_blocking=True)
        gpu.synchronize()
        return tensor.detach().clone().as_subclass(OnLateGpu)

    def autocast_on_cpu(kind, dtype=None, **options):
        return autocast("cpu", dtype or (torch.float16 if kind == "cuda" else None), **options)

    cuda = {
        "Stream": Stream,
        "Event": Event,
        "current_stream": gpu.current_stream,
        "stream": gpu.on_stream,
        "device": nullcontext,
        "current_device": lambda: DEVICE.index,
        "is_available": lambda: True,
        "is_current_stream_capturing": lambda: False,
    }
    factories = {name: partial(_factory, getattr(torch, name)) for name in FACTORIES}
    with ExitStack() as stack:
        stack.enter_context(patch.object(torch.Tensor, "to", to))
        stack.enter_context(patch.multiple(torch, autocast=autocast_on_cpu, **factories))
        stack.enter_context(patch.multiple(torch.cuda, **cuda))
        if hasattr(torch, "accelerator"):  # a newer optimizer asks this whether a graph is captured
            stack.enter_context(patch("torch.accelerator.current_accelerator", return_value=None))
        stack.enter_context(with_memory(gpu))
        yield gpu
