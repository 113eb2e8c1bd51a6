"""Finds a moving average of the weights that the script has not passed as ``ema=``.

Scripts update such an average right after the optimizer's step. So after the first steps, a
``TorchFunctionMode`` sees which tensors they use. One that has then moved straight towards a
weight, but only a part of the way, may be its average. It is, if it later goes on from there: a
temporary, such as noise that is scaled down, does not.
"""

import threading
from collections.abc import Callable, Sequence
from typing import Any, override

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from gradientmail.backend.torch.refusals import storage_of
from gradientmail.backend.torch.samples import elements_of, is_capturing
from gradientmail.events.reporting import logger

STEPS = 33
"""This many steps are watched, since some scripts update their average only every 32."""
FEWEST_ELEMENTS = 32
"""Smaller tensors move towards each other by chance."""
MOST_SUSPECTS = 4
ALIGNED = 0.995
"""The least cosine between an average's move and its way to the weight."""

REMEDY = (
    "Pass it to the session, as in ema=average, ema_decay=0.999, or make it a frozen part of the "
    "model. If this is intended, pass follow_copies=False"
)
LAGS = f"the script keeps a moving average of the weights that misses other nodes' steps. {REMEDY}"
UNTRAINED = (
    "the script keeps a moving average of the weights that the model had before it joined the "
    f"run. {REMEDY}"
)


class UnknownAverage(TorchFunctionMode):
    """Watches the tensors of one weight's shape, from a step to the end of its iteration."""

    def __init__(self, model: nn.Module) -> None:
        """Call it just before the run's weights are loaded."""
        super().__init__()
        trained = (weight for weight in model.parameters() if weight.requires_grad)
        usable = [each for each in trained if _is_plain(each) and each.numel() >= FEWEST_ELEMENTS]
        self._weight = min(usable, key=lambda each: (each.ndim < 2, each.numel()), default=Tensor())
        self._initial = elements_of(self._weight)
        tensors = (*model.parameters(), *model.buffers())
        self._alike = [
            each for each in tensors if _is_plain(each) and each.shape == self._weight.shape
        ]
        self._own = set[int]()
        """The storages of those tensors of the model, and of their gradients."""
        self._steps_left = STEPS if usable else 0
        self._suspects: dict[int, tuple[Tensor, Tensor]] = {}
        """By their storage, the tensors in use, each with a sample from before that."""
        self._reached: list[Tensor] = []
        """Samples of the suspects that have approached the weight, from after that."""
        self._thread: int | None = None
        """The thread on which the mode is active."""
        self.is_found = False
        self._global_step: int | None = None

    def note_joined(self) -> None:
        """Forget the initial weights, unless joining has replaced them."""
        if torch.equal(self._initial, elements_of(self._weight)):
            self._initial = self._initial[:0]

    def check(self, global_step: int, live: int) -> None:
        """After a step, raise ``ValueError`` if the average has missed another node's steps."""
        has_jumped = self._global_step is not None and global_step > self._global_step + 1
        self._global_step = global_step
        if has_jumped and live > 1:
            raise ValueError(LAGS)

    def begin(self) -> None:
        """Start watching, after an optimizer's step."""
        if self._steps_left and self._thread is None and not is_capturing():
            self._steps_left -= 1
            gradients = (
                each.grad for each in self._alike if each.is_leaf and each.grad is not None
            )
            self._own = set(map(storage_of, (*self._alike, *gradients)))
            self._thread = threading.get_ident()
            self.__enter__()

    def stop(self) -> list[tuple[Tensor, Tensor]]:
        """Stop watching, and return the suspects."""
        if self._thread == threading.get_ident():
            self.__exit__(None, None, None)
        self._thread = None
        suspects = list(self._suspects.values())
        self._suspects.clear()
        return suspects

    def end(self) -> None:
        """Stop watching. Raise ``ValueError`` for an average of weights that were replaced."""
        for tensor, before in self.stop():
            after = elements_of(tensor)
            precision = max(torch.finfo(each.dtype).eps for each in (tensor, self._weight))
            if not _has_approached(before, after, elements_of(self._weight), precision):
                continue
            if torch.equal(before.bfloat16(), self._initial.bfloat16()):
                self._steps_left = 0
                raise ValueError(UNTRAINED)
            if any(torch.equal(before, earlier) for earlier in self._reached):
                self.is_found = True
                self._steps_left = 0
                logger.info(
                    "the script keeps a moving average of the weights, so the session raises once "
                    "another node trains too. %s",
                    REMEDY,
                )
                return
            if not self._reached:
                self._steps_left = STEPS
            self._reached.append(after)

    @override
    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        if not torch.compiler.is_compiling() and self._thread is not None and args:
            for tensor in args[0] if isinstance(args[0], (list, tuple)) else args:
                if len(self._suspects) < MOST_SUSPECTS and _is_plain(tensor):
                    self._suspect(tensor)
        return func(*args, **(kwargs or {}))

    def _suspect(self, tensor: Tensor) -> None:
        if tensor.shape == self._weight.shape and tensor.is_floating_point() and not is_capturing():
            storage = storage_of(tensor)
            if storage not in self._own and storage not in self._suspects:
                self._suspects[storage] = tensor, elements_of(tensor)


def _is_plain(value: object) -> bool:
    return type(value) in (Tensor, nn.Parameter) and not getattr(value, "is_nested", True)


def _has_approached(before: Tensor, after: Tensor, target: Tensor, precision: float) -> bool:
    """Whether a sample has moved straight towards ``target``, by less than 99 % of the way.

    It may leave the line only by rounding. A copy that gets somewhat older weights leaves it more.
    """
    if not len(before) == len(after) == len(target):
        return False
    move = after - before
    way = target - before
    is_aligned = move.dot(way) > ALIGNED * move.norm() * way.norm()
    aside = move - way * move.dot(way) / way.dot(way)
    is_on_line = aside.norm() <= 2 * precision * after.norm()
    return bool(is_aligned and is_on_line and move.norm() < 0.99 * way.norm())
