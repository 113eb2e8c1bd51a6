"""Merging on a CUDA device: norms, sums and the outer step are computed there, piece by piece."""

from collections.abc import Callable, Sequence
from typing import Any, override

from gradientmail.backend.base import Combination
from gradientmail.backend.torch.backend import TorchBackend
from gradientmail.backend.torch.chunks import Tensor, chunks, factors, torch
from gradientmail.backend.torch.sums import exact_dot

PIECE = 2**22
"""The device processes this many elements at a time. With intermediate results, that takes about
100 MB."""

type PieceResult = Tensor | list[float] | None
"""The result of computing one piece: a tensor on the device, a list on the host, or None."""


class TorchDeviceBackend(TorchBackend):
    """A ``TorchBackend`` that merges on a CUDA device. Pass it to a session as ``backend=``.

    It saves CPU time on the aggregator, at the cost of transfers: arrays stay in host memory, and
    go to the device and back, one piece at a time. The work runs on its own stream, so the
    training never waits for it. If the device has no memory for a piece, the host computes it.
    Encoding and decoding stay on the host. Results may differ from the host's in the last bit of
    fp32; sums are float64 throughout.
    """

    def __init__(self, device: str | torch.device = "cuda", *, cuda: Any = torch.cuda) -> None:
        """Merge on ``device``. Raises ``ValueError`` if PyTorch sees no CUDA device.

        ``cuda`` is ``torch.cuda`` or stands in for it.
        """
        super().__init__()
        if not cuda.is_available():
            raise ValueError(f"cannot merge on {str(device)!r}: PyTorch sees no CUDA device here")
        found = torch.device(device)
        # Resolve the index now, since another thread may have a different current device.
        index = cuda.current_device() if found.index is None else found.index
        self._device = torch.device(found.type, index)
        self._cuda = cuda
        self._stream = cuda.Stream(self._device)
        self._host = TorchBackend()

    @override
    def dot(self, x: Tensor, y: Tensor) -> float:
        """``Σ x·y`` in float64."""

        def on_device(x_piece: Tensor, y_piece: Tensor) -> PieceResult:
            left = self._to_device(x_piece).double()
            right = left if x is y else self._to_device(y_piece)
            return (left * right).sum().view(1)

        def on_host(x_piece: Tensor, y_piece: Tensor) -> PieceResult:
            return [exact_dot(x_piece, y_piece)]

        return sum((total for (total,) in self._in_pieces(on_device, on_host, x, y)), 0.0)

    @override
    def combine(self, delta: Combination, out: Tensor) -> None:
        """``out = Σ cᵢ·xᵢ``, each product rounded to fp32 before the sum."""
        scales = [scale for scale, _ in delta]

        def on_device(target: Tensor, *terms: Tensor) -> None:
            target.copy_(self._combined(scales, terms, target), non_blocking=True)

        def on_host(target: Tensor, *terms: Tensor) -> None:
            self._host.combine(tuple(zip(scales, terms, strict=True)), target)

        self._in_pieces(on_device, on_host, out, *(x for _, x in delta))

    @override
    def nesterov(
        self,
        delta: Combination,
        momentum: Tensor | None,
        master: Tensor,
        *,
        beta: float,
        lr: float,
        new_momentum: Tensor,
        new_master: Tensor,
    ) -> bool:
        """``m' = β·m + Δ`` and ``master' = master − lr·(Δ + β·m')``, in one pass on the device."""
        scales = [scale for scale, _ in delta]

        def on_device(
            m: Tensor, base: Tensor, new_m: Tensor, new: Tensor, *terms: Tensor
        ) -> PieceResult:
            step = self._combined(scales, terms, new)
            moved = step if momentum is None else self._to_device(m).mul_(beta).add_(step)
            update = moved.mul(beta).add_(step).mul_(lr)
            result = self._to_device(base).float().sub_(update)
            finite = result.isfinite().all().view(1)
            new_m.copy_(moved, non_blocking=True)
            new.copy_(result, non_blocking=True)
            return finite

        def on_host(
            m: Tensor, base: Tensor, new_m: Tensor, new: Tensor, *terms: Tensor
        ) -> PieceResult:
            finite = self._host.nesterov(
                tuple(zip(scales, terms, strict=True)),
                None if momentum is None else m,
                base,
                beta=beta,
                lr=lr,
                new_momentum=new_m,
                new_master=new,
            )
            return [finite]

        old_momentum = new_momentum if momentum is None else momentum  # a stand-in is not read
        arrays = (old_momentum, master, new_momentum, new_master, *(term for _, term in delta))
        return all(finite for (finite,) in self._in_pieces(on_device, on_host, *arrays))

    def _in_pieces(
        self,
        on_device: Callable[..., PieceResult],
        on_host: Callable[..., PieceResult],
        *arrays: Tensor,
    ) -> list[list[float]]:
        """Call ``on_device`` on each piece of ``arrays``, or ``on_host`` if the device is full.

        All results and outputs are in host memory when this returns. ``on_device`` must compute its
        whole piece before it writes any output.
        """
        results: list[PieceResult] = []
        done = self._cuda.Event(blocking=True)  # the waiting thread does not spin
        with self._cuda.device(self._device), self._cuda.stream(self._stream):
            try:
                for parts in chunks(*arrays, size=PIECE):
                    try:
                        results.append(on_device(*parts))
                    except self._cuda.OutOfMemoryError:
                        results.append(on_host(*parts))
            finally:  # wait even after an error: running copies write into memory that is reused
                done.record(self._stream)
                done.synchronize()
            # Read on this stream: on the training's stream a read would wait for the training.
            return [
                result if isinstance(result, list) else result.tolist()
                for result in results
                if result is not None
            ]

    def _to_device(self, piece: Tensor) -> Tensor:
        """Copy ``piece`` to the device, without waiting."""
        return torch.empty_like(piece, device=self._device).copy_(piece, non_blocking=True)

    def _product(self, x: Tensor, scale: float) -> Tensor:
        """``scale·x``, on the device in F32."""
        product = self._to_device(x).float()
        for factor in factors(scale):
            product.mul_(factor)
        return product

    def _combined(self, scales: Sequence[float], terms: Sequence[Tensor], like: Tensor) -> Tensor:
        """``Σ cᵢ·xᵢ`` on the device, of the size of ``like``."""
        if not terms:
            return torch.zeros_like(like, device=self._device)
        total = self._product(terms[0], scales[0])
        for term, scale in zip(terms[1:], scales[1:], strict=True):
            total.add_(self._product(term, scale))
        return total
