"""Copies a PyTorch model's tensors out for snapshots, and writes commits into them."""

import math
import operator
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import starmap
from typing import Any

from gradientmail.backend.base import Array, Parameters
from gradientmail.backend.pieces import Piece
from gradientmail.backend.torch.cuda_copies import DeviceCopies
from gradientmail.backend.torch.names import Place
from gradientmail.backend.torch.refusals import tensor_spec
from gradientmail.backend.torch.shards import is_sharded, local, piece_of, stored
from gradientmail.utils.schema import is_spectral
from gradientmail.utils.slices import locate

TWO_PASSES_FROM = 2**16
"""``carry_over`` updates a CPU tensor separately if it has at least this many elements. That takes
two passes over memory, while a batched update takes three. All other tensors are batched, because
each separate call would launch a kernel or release the GIL."""


class TorchParameters(Parameters):
    """Reads and writes PyTorch parameters and buffers on any device; on CUDA, by side streams.

    Only the training thread touches any other device.

    Every read and write looks up ``parameter.data`` again, because ``model.to(...)`` replaces it.
    Writing to ``data`` leaves autograd's version counters alone, so a commit between a forward and
    a backward pass does not make the backward pass fail.

    For a ``DTensor`` the schema has the whole shape, and arrays have the local piece's shape.
    """

    takes_slices = True

    def __init__(
        self, torch: Any, parameters: Mapping[str, Array], buffers: Mapping[str, Place]
    ) -> None:
        """Check the tensors. Raises ``ValueError`` if one cannot be exchanged.

        ``torch`` is the ``torch`` package, or a test's stand-in that simulates a CUDA device.
        ``buffers`` are looked up on every use, since a module may replace their tensors.
        """
        self._torch = torch
        self._copies: dict[Any, DeviceCopies] = {}
        self._lock = threading.Lock()
        self._stages_on_device = True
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
        """Drop the tensors."""
        self._parameters = dict[str, Array]()
        self._buffers = dict[str, Place]()

    def tensors(self) -> dict[str, Array]:
        """The elements that this process holds of each exchanged tensor."""
        return {spec.name: self._tensor(spec.name) for spec in self.schema}

    def pieces(self) -> dict[str, Piece]:
        """This process's piece of each tensor. Raises ``ValueError`` as ``piece_of`` does."""
        return {spec.name: piece_of(spec.name, self._whole(spec.name)) for spec in self.schema}

    def spare_device(self) -> None:
        """Leave staged arrays on the host, and let snapshots go there without a clone."""
        self._stages_on_device = False

    def capture(self, arrays: Mapping[str, Array]) -> Callable[[], None]:
        """Copy parameters into ``arrays``. On CUDA the copies overlap with training."""
        waits = []
        for device, pairs in self._by_device(arrays).items():
            parameters, hosts = map(list, zip(*pairs, strict=True))
            if device.type == "cuda":
                copies = self._copies_of(device)
                waits.append(copies.download(parameters, hosts, may_clone=self._stages_on_device))
            elif device.type == "cpu":
                self._torch._foreach_copy_(hosts, parameters)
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
            if device.type == "cuda" and self._stages_on_device:
                uploaded = self._copies_of(device).upload([arrays[name] for name in names])
                staged.update(zip(names, uploaded, strict=True))
        return staged

    def stage_on_host(self, arrays: Mapping[str, Array]) -> Mapping[str, Array]:
        """Return the arrays as they are. They go to their devices one by one when they are used."""
        return dict(arrays)

    def apply(self, staged: Mapping[str, Array], *, mixing: float = 0.0) -> None:
        """Write ``mixing·θ + (1−mixing)·Θ`` in place."""
        for device, pairs in self._by_device(staged).items():
            self._keep_until_read(source for _, source in pairs)
            writable_pairs = starmap(stored_once, pairs)
            written, sources = map(list, zip(*writable_pairs, strict=True))
            if not mixing:
                self._torch._foreach_copy_(written, sources)
                continue
            for target, source in zip(written, sources, strict=True):
                # ``lerp_`` needs both tensors on one device. Move the sources one at a time, since
                # the device may have room for only one.
                target.lerp_(source.to(device), 1.0 - mixing)
        for name in self._unit_vectors & staged.keys():
            data = self._tensor(name).data
            data.div_(data.norm().clamp_min(1e-12))

    def carry_over(
        self, staged: Mapping[str, Array], origin: Mapping[str, Array], share: float
    ) -> bool:
        """Write ``Θ + share·(θ − origin)``. The result does not depend on where the arrays are."""
        trained = [name for name in staged if name not in self._buffers]
        commits = self._by_device({name: staged[name] for name in trained})
        origins = self._by_device({name: origin[name] for name in trained})
        self.apply(
            {
                name: self._carried_statistic(name, staged[name], origin[name])
                for name in staged
                if name in self._buffers
            }
        )
        for device, commit_pairs in commits.items():
            origin_pairs = origins[device]
            self._keep_until_read(source for _, source in (*commit_pairs, *origin_pairs))
            together = []
            for commit_pair, origin_pair in zip(commit_pairs, origin_pairs, strict=True):
                theta, commit = stored_once(*commit_pair)
                _, start = stored_once(*origin_pair)
                if start.device != device or commit.device != device:
                    self._carry_alone(theta, start, commit, share)
                elif device.type == "cpu" and theta.numel() >= TWO_PASSES_FROM:
                    _uninterrupted(
                        partial(theta.sub_, start),
                        partial(self._torch.add, commit, theta, alpha=share, out=theta),
                    )
                else:
                    together.append((theta, start, commit))
            if together:
                self._carry_together(together, share)
        return True

    def _carried_statistic(self, name: str, commit: Array, start: Array) -> Array:
        """Return ``Θ + θ − origin`` for a buffer, limited to the range from Θ to θ."""
        [(device, [(theta, _)])] = self._by_device({name: commit}).items()
        self._keep_until_read((commit, start))
        commit = commit.to(device)
        moved = commit + (theta - start.to(device))
        return moved.clamp(commit.minimum(theta), commit.maximum(theta))

    def _carry_alone(self, theta: Array, start: Array, commit: Array, share: float) -> None:
        """Carry one tensor over on its device or, if that has no room, on the host."""
        try:
            moved = theta, start.to(theta.device), commit.to(theta.device)
        except self._torch.cuda.OutOfMemoryError:
            # This rounds as CUDA does. On the CPU, ``_foreach_mul_`` would round ``share`` too.
            theta.copy_(commit.cpu() + share * (theta.cpu() - start.cpu()))
        else:
            self._carry_together([moved], share)

    def _carry_together(self, triples: Iterable[tuple[Array, Array, Array]], share: float) -> None:
        """Carry over each ``(θ, origin, Θ)``. All tensors are on one device."""
        written, origins, commits = map(list, zip(*triples, strict=True))
        _uninterrupted(
            partial(self._torch._foreach_sub_, written, origins),
            partial(self._torch._foreach_mul_, written, share),
            partial(self._torch._foreach_add_, written, commits),
        )

    def add_number(self, total: Any, value: Any) -> Any:
        """Add on the tensor's device, without waiting for it."""
        if not isinstance(value, self._torch.Tensor):
            return super().add_number(total, value)
        if value.numel() != 1:
            raise ValueError(f"it is a tensor of shape {tuple(value.shape)}")
        number = value.detach()
        if is_sharded(number):  # reduce on this thread: it may need the user's process group
            number = number.full_tensor()
        number = number.reshape(()).float()
        # Clone the first value, because the user's training loop may reuse its tensor.
        return number.clone() if total is None else number + total

    def readable(self, total: Any) -> Any:
        """Read a sum now, unless it is on CUDA. On MPS, another thread's read can abort."""
        return total if getattr(total, "is_cuda", False) else float(total)

    def readable_series(self, totals: Sequence[Any]) -> Callable[[], list[float]]:
        """Stack tensors, since each read of one would wait behind the device's queued steps."""
        devices = {getattr(total, "device", None) for total in totals}
        if len(devices) != 1 or None in devices:
            return super().readable_series(totals)
        series = self._torch.stack(list(totals))
        return (series if series.is_cuda else series.cpu()).tolist

    def _keep_until_read(self, staged: Iterable[Array]) -> None:
        """Keep CUDA's allocator from reusing staged arrays before the current stream has read them.

        It uses the arrays' devices, as the model may have moved since they were staged.
        """
        by_device: dict[Any, list[Array]] = defaultdict(list)
        for array in staged:
            by_device[array.device].append(array)
        for device, arrays in by_device.items():
            if device.type == "cuda":
                self._copies_of(device).use(arrays)

    def not_finite(self) -> list[str]:
        """Names of parameters with a NaN or an infinity. It waits once for each device."""
        found: list[str] = []
        by_device: dict[Any, dict[str, Array]] = defaultdict(dict)
        for name, tensor in self.tensors().items():
            if tensor.numel():
                by_device[tensor.device][name] = tensor.data
        for device, named in by_device.items():
            if device.type in ("cpu", "cuda"):
                norms = self._torch._foreach_norm(list(named.values()), math.inf)  # noqa: SLF001
                finite = self._torch.stack([norm.float() for norm in norms]).isfinite()
            else:  # there a maximum may skip NaN
                finite = self._torch.stack([data.isfinite().all() for data in named.values()])
            found += [name for name, good in zip(named, finite.tolist(), strict=True) if not good]
        return sorted(found)

    def _by_device(self, arrays: Mapping[str, Array]) -> dict[Any, list[tuple[Array, Array]]]:
        """Pair each array with its parameter, and group the pairs by the parameter's device."""
        pairs: dict[Any, list[tuple[Array, Array]]] = defaultdict(list)
        for key, array in arrays.items():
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
            if rows is not None:
                data = data[piece_of(name, whole).own_rows(rows)]
            pairs[data.device].append((data, array))
        return pairs

    def _is_gone(self, data: Array) -> bool:
        """Whether a tensor has no dense values. Copying freed storage would crash the process."""
        if data.is_meta or data.layout != self._torch.strided:
            return True
        has_memory = type(data) is self._torch.Tensor and (data.is_cpu or data.is_cuda)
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

    def _copies_of(self, device: Any) -> DeviceCopies:
        with self._lock:
            if device not in self._copies:
                self._copies[device] = DeviceCopies(self._torch.cuda, device)
            return self._copies[device]


def _uninterrupted(*operations: Callable[[], object]) -> None:
    """Call built-in functions with no bytecode between them, so that no signal handler runs.

    Between the calls, a parameter holds only a difference instead of its value. A handler that ran
    then could save the model in that state, or raise and leave it there.
    """
    list(map(operator.call, operations))


def stored_once(target: Any, source: Any) -> tuple[Any, Any]:
    """Narrow ``target`` and ``source`` to size 1 in each expanded dimension of ``target``.

    Elements of an expanded tensor share memory, so PyTorch refuses to copy into it.
    """
    for dim, stride in enumerate(target.stride()):
        if not stride and target.shape[dim] > 1:
            target = target.narrow(dim, start=0, length=1)
            source = source.narrow(dim, start=0, length=1)
    return target, source
