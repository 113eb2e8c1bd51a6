"""Copies a PyTorch model's tensors out for snapshots, and writes commits into them."""

import math
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from gradientmail.arithmetic.formulas import carried, carried_statistic, mixed
from gradientmail.backend.base import Array, Parameters
from gradientmail.backend.pieces import Piece
from gradientmail.backend.torch.cuda import Reading
from gradientmail.backend.torch.cuda_copies import DeviceCopies
from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.backend.torch.names import Place
from gradientmail.backend.torch.refusals import tensor_spec
from gradientmail.backend.torch.shards import is_sharded, local, piece_of, stored
from gradientmail.utils.schema import is_spectral
from gradientmail.utils.slices import locate

CPU_CHUNK = 2**18
GPU_CHUNK = 2**22
"""A load computes on about this many elements at a time: what fits a CPU's cache, and what bounds a
GPU's temporary memory."""


class TorchParameters(Parameters):
    """Reads and writes PyTorch parameters and buffers on any device; on CUDA, by side streams.

    Only the training thread touches any other device.

    Every read and write looks up ``parameter.data`` again, because ``model.to(...)`` replaces it.
    Writing to ``data`` leaves autograd's version counters alone, so a commit between a forward and
    a backward pass does not make the backward pass fail.

    For a ``DTensor`` the schema has the whole shape, and arrays have the local piece's shape.
    """

    takes_slices = True

    def __init__(self, parameters: Mapping[str, Array], buffers: Mapping[str, Place]) -> None:
        """Check the tensors. Raises ``ValueError`` if one cannot be exchanged.

        ``buffers`` are looked up on every use, since a module may replace their tensors.
        """
        self._copies: dict[Any, DeviceCopies] = {}
        self._lock = threading.Lock()
        self.identity = frozenset(map(id, parameters.values()))
        self._select(parameters, buffers)

    def _select(self, parameters: Mapping[str, Array], buffers: Mapping[str, Place]) -> None:
        self._parameters = dict(parameters)
        self._buffers = dict(buffers)
        self.averaged = frozenset(buffers)
        self.schema = tuple(
            tensor_spec(name, self._whole(name), "buffer" if name in buffers else "parameter")
            for name in sorted(parameters.keys() | buffers.keys())
        )
        self._shapes = {spec.name: spec.shape for spec in self.schema}
        self._unit_vectors = {name for name in buffers if is_spectral(name, self._shapes)}
        """Spectral norm's unit vectors. Their mean is shorter, so ``apply`` normalizes it."""

    def release_model(self) -> None:
        """Drop the tensors, and the copies of commits on their devices."""
        self._copies = dict[Any, DeviceCopies]()
        self._parameters = dict[str, Array]()
        self._buffers = dict[str, Place]()

    def tensors(self) -> dict[str, Array]:
        """The elements that this process holds of each exchanged tensor."""
        return {spec.name: self._tensor(spec.name) for spec in self.schema}

    def pieces(self) -> dict[str, Piece]:
        """This process's piece of each tensor. Raises ``ValueError`` as ``piece_of`` does."""
        return {spec.name: piece_of(spec.name, self._whole(spec.name)) for spec in self.schema}

    def use_free_memory(self) -> None:
        """Let snapshots, commits and rounds use the memory of the model's CUDA devices."""
        for tensor in self.tensors().values():
            if tensor.is_cuda:
                self.copies_of(tensor.device).room.is_open = True

    def capture(self, arrays: Mapping[str, Array]) -> Callable[[], None]:
        """Copy parameters into ``arrays``. On CUDA the copies overlap with training."""
        waits = []
        for device, pairs in self._by_device(arrays).items():
            parameters, hosts = map(list, zip(*pairs, strict=True))
            if device.type == "cuda":
                waits.append(self.copies_of(device).download(parameters, hosts))
            elif device.type == "cpu":
                torch._foreach_copy_(hosts, parameters)
            else:
                for parameter, host in pairs:  # MPS copies only to multiples of 4 bytes
                    host.copy_(parameter.cpu() if host.data_ptr() % 4 else parameter)

        def wait_for_all() -> None:
            for wait in waits:
                wait()

        return wait_for_all

    def stage(self, arrays: Mapping[str, Array]) -> Mapping[str, Array]:
        """Copy each array to its parameter's CUDA device if there is room; return others as is."""
        staged = dict(arrays)
        names_by_device: dict[Any, list[str]] = defaultdict(list)
        for name in arrays:
            tensor, _ = locate(name, self._shapes)
            names_by_device[self._tensor(tensor).device].append(name)
        for device, names in names_by_device.items():
            if device.type == "cuda":
                uploaded = self.copies_of(device).upload([arrays[name] for name in names])
                staged.update(zip(names, uploaded, strict=True))
        return staged

    def stage_on_host(self, arrays: Mapping[str, Array]) -> Mapping[str, Array]:
        """Return the arrays as they are. They go to their devices one by one when they are used."""
        return dict(arrays)

    def apply(self, staged: Mapping[str, Array], *, mixing: float = 0.0) -> None:
        """Write ``mixing·θ + (1−mixing)·Θ`` in place."""
        if mixing:
            self._load(partial(mixed, mixing=mixing), staged)
        else:
            self._load(None, staged)

    def carry_over(
        self, staged: Mapping[str, Array], origin: Mapping[str, Array], share: float
    ) -> bool:
        """Write ``Θ + share·(θ − origin)``. The result does not depend on where the arrays are."""
        buffers = {name: staged[name] for name in staged if name in self._buffers}
        trained = {name: staged[name] for name in staged if name not in buffers}
        self._load(partial(carried_statistic, torch), buffers, origin)
        self._load(partial(carried, share=share), trained, origin)
        return True

    def _load(
        self,
        formula: Callable[..., Tensor] | None,
        staged: Mapping[str, Array],
        *others: Mapping[str, Array],
    ) -> None:
        """Write ``formula(Θ, θ, *others)`` into each ``staged`` tensor θ; without one, Θ."""
        by_device: dict[Any, list[list[Tensor]]] = defaultdict(list)
        for name, commit in staged.items():
            target = self._target(name, commit)
            tensors = stored_once(target, commit, *(arrays[name] for arrays in others))
            by_device[target.device].append(tensors)
        try:
            for device, rows in by_device.items():
                if formula is None:
                    targets, commits = map(list, zip(*rows, strict=True))
                    torch._foreach_copy_(targets, commits, non_blocking=device.type == "cuda")
                    continue
                for tensors in rows:
                    _compute(formula, tensors)
        finally:
            for device, rows in by_device.items():
                if device.type == "cuda":
                    self.copies_of(device).keep_until_read([x for row in rows for x in row[1:]])
        for name in self._unit_vectors & staged.keys():
            data = self._tensor(name).data
            data.div_(data.norm().clamp_min(1e-12))

    def add_number(self, total: Any, value: Any) -> Any:
        """Add on the tensor's device, without waiting for it."""
        if not isinstance(value, torch.Tensor):
            return super().add_number(total, value)
        if value.numel() != 1:
            raise ValueError(f"it is a tensor of shape {tuple(value.shape)}")
        number: Any = value.detach()
        if is_sharded(number):  # reduce on this thread: it may need the user's process group
            number = number.full_tensor()
        number = number.reshape(()).float()
        # Clone the first value, because the user's training loop may reuse its tensor.
        return number.clone() if total is None else number + total

    def readable(self, total: Any) -> Any:
        """Begin to read a sum. Unless it is on CUDA, wait: on MPS, another thread's read aborts."""
        return Reading(total) if getattr(total, "is_cuda", False) else float(total)

    def readable_series(self, totals: Sequence[Any]) -> Callable[[], list[float]]:
        """Stack tensors, so that they take one copy."""
        devices = {getattr(total, "device", None) for total in totals}
        if len(devices) != 1 or None in devices:
            return super().readable_series(totals)
        series = Reading(torch.stack(list(totals)))
        return lambda: series.result().tolist()

    def not_finite(self) -> list[str]:
        """Names of parameters with a NaN or an infinity. It waits once for each device."""
        found: list[str] = []
        by_device: dict[Any, dict[str, Array]] = defaultdict(dict)
        for name, tensor in self.tensors().items():
            if tensor.numel():
                by_device[tensor.device][name] = tensor.data
        for device, named in by_device.items():
            if device.type in ("cpu", "cuda"):
                norms = torch._foreach_norm(list(named.values()), math.inf)  # noqa: SLF001
                finite = torch.stack([norm.float() for norm in norms]).isfinite()
            else:  # there a maximum may skip NaN
                finite = torch.stack([data.isfinite().all() for data in named.values()])
            found += [name for name, good in zip(named, finite.tolist(), strict=True) if not good]
        return sorted(found)

    def _by_device(self, arrays: Mapping[str, Array]) -> dict[Any, list[tuple[Array, Array]]]:
        """Pair each array with its parameter, and group the pairs by the parameter's device."""
        pairs: dict[Any, list[tuple[Array, Array]]] = defaultdict(list)
        for name, array in arrays.items():
            data = self._target(name, array)
            pairs[data.device].append((data, array))
        return pairs

    def _target(self, key: str, array: Array) -> Tensor:
        """Return this process's elements of a tensor or slice, which must still match ``array``."""
        name, rows = locate(key, self._shapes)
        whole = self._whole(name)
        data = local(whole).data
        shape = data.shape if rows is None else whole.shape
        expected = array.shape if rows is None else self._shapes[name]
        if data.dtype != array.dtype or shape != expected:
            raise ValueError(
                f"{name!r} is {data.dtype} {tuple(shape)} and was {array.dtype} "
                f"{tuple(expected)} when the session began. If the first batch sets the "
                "shape, run one batch before the session. Register a cache with "
                "persistent=False"
            )
        if self._is_gone(data):
            raise ValueError(
                f"{name!r} was freed, offloaded or made sparse since the session began; do "
                "that only after the session"
            )
        return data if rows is None else data[piece_of(name, whole).own_rows(rows)]

    def _is_gone(self, data: Array) -> bool:
        """Whether a tensor has no dense values. Copying freed storage would crash the process."""
        if data.is_meta or data.layout != torch.strided:
            return True
        has_memory = type(data) is torch.Tensor and (data.is_cpu or data.is_cuda)
        return bool(has_memory and data.numel() and not data.untyped_storage().nbytes())

    def _tensor(self, name: str) -> Any:
        return stored(self._whole(name))

    def _whole(self, name: str) -> Any:
        place = self._buffers.get(name)
        if place is None:
            return self._parameters[name]
        tensor = place.tensor
        if tensor is None:
            raise ValueError(
                f"the buffer {name!r} is None and was a tensor when the session began; change the "
                "model before that"
            )
        return tensor

    def copies_of(self, device: torch.device) -> DeviceCopies:
        """Return what copies the model's tensors to and from a CUDA device."""
        with self._lock:
            if device not in self._copies:
                self._copies[device] = DeviceCopies(device)
            return self._copies[device]


def _compute(formula: Callable[..., Tensor], tensors: Sequence[Tensor]) -> None:
    """Write ``formula(Θ, θ, *others)`` into θ in float32, given the ``tensors`` θ, Θ and others.

    Every device rounds it alike, so replicas stay equal even if one has to use the host.
    """
    device = tensors[0].device
    is_cuda = device.type == "cuda"
    for theta, commit, *others in _chunks(tensors):
        inputs = commit, theta, *others
        try:
            theta.copy_(formula(*(x.to(device, non_blocking=is_cuda).float() for x in inputs)))
        except torch.cuda.OutOfMemoryError:
            theta.copy_(formula(*(x.cpu().float() for x in inputs)).to(theta.dtype))


def _chunks(tensors: Sequence[Tensor]) -> Iterator[Sequence[Tensor]]:
    """Cut tensors of one shape into matching chunks of whole rows, or of parts of a large row."""
    first = tensors[0]
    most = CPU_CHUNK if first.is_cpu else GPU_CHUNK
    if first.numel() <= most:
        yield tensors
    elif rows := most * len(first) // first.numel():
        yield from zip(*(tensor.split(rows) for tensor in tensors), strict=True)
    else:
        for row in zip(*tensors, strict=True):
            yield from _chunks(row)


def stored_once(target: Tensor, *sources: Tensor) -> list[Tensor]:
    """Narrow ``target`` and ``sources`` to size 1 in each expanded dimension of ``target``.

    Elements of an expanded tensor share memory, so PyTorch refuses to copy into it.
    """
    tensors = [target, *sources]
    for dim, stride in enumerate(target.stride()):
        if not stride and target.shape[dim] > 1:
            tensors = [tensor.narrow(dim, start=0, length=1) for tensor in tensors]
    return tensors
