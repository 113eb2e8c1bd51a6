"""A GPU of any kind that whole sessions can use: tensors in host memory that obey a device's rules.

Everything happens at once here. ``late_gpu.py`` has a CUDA device whose streams are late.
"""

import math
import threading
import weakref
from collections import Counter
from contextlib import contextmanager, nullcontext
from unittest.mock import patch

import torch
from torch.utils._pytree import tree_leaves, tree_map_only

from gradientmail.backend.torch import cuda

_plain_to = torch.Tensor.to
_plain_empty = torch.empty


class Gpu:
    """What has happened on the device, and its limits."""

    def __init__(self, kind):
        self.device = torch.device(kind, int(kind == "cuda"))  # not the one a thread begins with
        self.threads = set()
        """Those that have computed or copied on the device."""
        self.held = self.most = 0
        """The bytes that were copied to the device and are still there, and their peak."""
        self.room = self.pinnable = math.inf
        self.pinned = 0
        self.free = 2**36
        """What the driver reports as free. Only ``room`` makes an allocation fail."""
        self._cached = Counter()
        self.contexts = set()
        self._current = threading.local()

    def upload(self, tensor):
        if self.held + tensor.nbytes > self.room:
            raise torch.cuda.OutOfMemoryError("CUDA out of memory")
        self.threads.add(threading.current_thread())
        on_gpu = tensor.clone().as_subclass(OnGpu)
        self._count(tensor.nbytes)
        weakref.finalize(on_gpu, self._count, -tensor.nbytes)
        return on_gpu

    def _count(self, nbytes):
        self.held += nbytes
        self.most = max(self.most, self.held)

    def empty(self, *arguments, pin_memory=False, **options):
        """Pins as PyTorch does: in powers of two, for ever, and with a context on a device."""
        block = _plain_empty(*arguments, **options)
        if pin_memory:
            self.contexts.add(getattr(self._current, "index", 0))
            size = 1 << (block.nbytes - 1).bit_length()
            if self._cached[size]:
                self._cached[size] -= 1
            elif self.pinned + size > self.pinnable:
                raise RuntimeError("CUDA error: out of memory")
            else:
                self.pinned += size
            weakref.finalize(block, self._cached.update, [size])
        return block

    @contextmanager
    def selected(self, device):
        before = getattr(self._current, "index", 0)
        self._current.index = device.index
        try:
            yield
        finally:
            self._current.index = before

    def model(self, *tensors):
        """A module with these parameters, which do not count as held."""
        return torch.nn.ParameterList(tensor.clone().as_subclass(OnGpu) for tensor in tensors)


class OnGpu(torch.Tensor):
    gpu: Gpu
    is_cpu = False
    device = property(lambda self: self.gpu.device)
    is_cuda = property(lambda self: self.gpu.device.type == "cuda")

    def record_stream(self, stream):
        assert self.is_cuda

    def to(self, target, *, non_blocking=False, **_):
        if isinstance(target, torch.dtype):
            return self if target == self.dtype else _plain_to(self, target)
        return self.cpu(non_blocking) if torch.device(target).type == "cpu" else self

    def cpu(self, non_blocking=False):
        host = _plain_empty(self.shape, dtype=self.dtype)
        return host.copy_(self.detach(), non_blocking=non_blocking)

    @classmethod
    def __torch_function__(cls, function, types, arguments=(), options=None):
        options = options or {}
        name = function.__name__
        given = [
            leaf for leaf in tree_leaves((arguments, options)) if isinstance(leaf, torch.Tensor)
        ]
        with torch._C.DisableTorchFunctionSubclass():
            if name not in ("__get__", "__set__"):
                cls.gpu.threads.add(threading.current_thread())
                cls._check(name, arguments, given)
            if name == "_foreach_norm" and cls.gpu.device.type != "cuda":  # the maximum skips NaN
                arguments = (
                    [tensor.nan_to_num(0, math.inf) for tensor in arguments[0]],
                    *arguments[1:],
                )
            if name == "new_empty":
                return cls.gpu.upload(function(*arguments, **options))

            def placed(output):
                if any(output is other for other in given):
                    return output
                with torch._C._DisableTorchDispatch():  # PyTorch 2.4 cannot do this in a mode
                    return output.as_subclass(cls)

            result = function(*arguments, **options)
            is_plain = isinstance(result, torch.Size)
            return result if is_plain else tree_map_only(torch.Tensor, placed, result)

    @classmethod
    def _check(cls, name, arguments, given):
        if name not in ("copy_", "_foreach_copy_"):
            if any(tensor.dim() and not isinstance(tensor, cls) for tensor in given):
                raise RuntimeError("Expected all tensors to be on the same device")
        elif cls.gpu.device.type == "mps":
            hosts = [tensor for tensor in tree_leaves(arguments[0]) if not isinstance(tensor, cls)]
            if any(tensor.data_ptr() % 4 for tensor in hosts):
                raise RuntimeError("Unaligned blit request")


class Done:
    """A stream or an event that has nothing to wait for."""

    def __init__(self, *_, **__):
        pass

    def query(self, *_):
        return True

    record = synchronize = wait_stream = wait_event = query


@contextmanager
def with_memory(gpu):
    """Within the block, the driver reports ``gpu.free``, and all host memory counts as pinned."""
    reserved = {"reserved_bytes": {"all": {"current": 0, "peak": 0}}}
    memory = {
        "mem_get_info": lambda _: (gpu.free, 2**37),
        "memory_stats_as_nested_dict": lambda _: reserved,
        "get_per_process_memory_fraction": lambda _: 1.0,
    }
    with (
        patch.multiple(torch.cuda, create=True, **memory),
        patch.object(torch.Tensor, "pin_memory", lambda tensor: tensor),
        patch.object(cuda, "LOOK_SECONDS", 0.0),
    ):
        try:
            yield
        finally:
            cuda.side_stream.cache_clear()


@contextmanager
def simulated(kind):
    """Within the block, ``tensor.to(kind)`` works."""
    gpu = OnGpu.gpu = Gpu(kind)

    def to(tensor, *arguments, **options):
        target = arguments[0] if arguments else None
        if isinstance(target, str | torch.device) and torch.device(target).type == kind:
            return gpu.upload(tensor)
        return _plain_to(tensor, *arguments, **options)

    streams = dict.fromkeys(("Stream", "Event", "current_stream"), Done)
    with (
        with_memory(gpu),
        patch.object(torch.Tensor, "to", to),
        patch.object(torch, "empty", gpu.empty),
        patch.multiple(torch.cuda, device=gpu.selected, stream=nullcontext, **streams),
    ):
        yield gpu
