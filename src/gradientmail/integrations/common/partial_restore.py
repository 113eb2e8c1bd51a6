"""Restores a checkpoint part by part, skips whatever fails or no longer applies, and reports it."""

import struct
import sys
import zipfile
from collections import OrderedDict
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import torch

from gradientmail.events.reporting import inform
from gradientmail.events.spelling import as_user_writes
from gradientmail.features.admission.jobs import Settings
from gradientmail.features.admission.settings import KERNEL_OPTIONS, changes
from gradientmail.integrations.common.origin import CheckpointOrigin

COMPLETED = "it belongs to an earlier training stage"
NOT_INTACT = "it holds objects that weights_only does not load"
NOT_ON_ALL_RANKS = "another rank cannot read it"
SHARDED = "a sharded checkpoint is loaded only if the script asks for it"
NUMPY_SCALARS = ("numpy._core.multiarray.scalar", "numpy.core.multiarray.scalar")
"""The function that a pickled NumPy scalar calls, in NumPy 2 and in NumPy 1."""


class ResumeReport:
    """Records which parts of a checkpoint were restored, and why the others were skipped.

    It also compares the script's ``settings`` with the checkpoint's, and logs the outcome in one
    line. It is the base class of each trainer's restorer.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.restored: list[str] = []
        self._skipped: dict[str, list[str]] = {}
        """The parts that were skipped, by reason."""

    def change(self, origin: CheckpointOrigin, *topics: str) -> str:
        """Describe a setting under ``topics`` that differs from the checkpoint's, if any."""
        relevant = {name: value for name, value in self.settings.items() if name.startswith(topics)}
        return next(iter(changes(relevant, origin.settings)), "")

    def attempt(self, part: str, load: Callable[[], object], *, unless: str = "") -> bool:
        """Call ``load`` unless ``unless`` gives a reason to skip it; return whether it worked."""
        if unless:
            self.skip(part, unless)
            return False
        try:
            load()
        except Exception as error:  # the script's hooks and a damaged file may raise anything
            self.skip(part, error)
            return False
        self.restored.append(part)
        return True

    def skip(self, part: str, reason: str | Exception) -> None:
        """Record why ``part`` is not restored."""
        if isinstance(reason, Exception):
            kind = "" if type(reason) is ValueError else f"{type(reason).__name__}: "
            reason = kind + " ".join(str(reason).split())[:120]
        if part not in self._skipped.setdefault(reason, []):
            self._skipped[reason].append(part)

    def report(self, source: Path | None) -> None:
        """Log one line on what was restored from ``source``. Call it on the first rank."""
        parts = ", ".join(dict.fromkeys(self.restored))
        clauses = [f"restored {parts} from {source}" if parts else "restored no checkpoint"]
        clauses += [f"skipped {', '.join(names)} ({why})" for why, names in self._skipped.items()]
        advice = as_user_writes("resume=False turns automatic resuming off")
        inform(f"{'; '.join(clauses)}. The weights come from the run; {advice}")


class _Omitted:
    """Stands in for a pickled object, without running any of its code."""

    def __init__(self, *arguments: Any) -> None:
        self.arguments = arguments

    def __setstate__(self, _: object) -> None:
        pass


class _OmittedDict(_Omitted):
    """Stands in for a subclass of ``dict``: ``weights_only`` adds items only to built-in ones."""

    def __new__(cls, *_: object) -> Any:
        return OrderedDict({_Omitted(): None})


def _number(dtype: _Omitted, data: bytes) -> object:
    """Read a pickled NumPy scalar, such as a learning rate from ``np.cos``, as a Python number."""
    layout = {"f4": "f", "f8": "d", "i4": "i", "i8": "q"}.get(dtype.arguments[0])
    return struct.unpack(layout, data)[0] if layout else _Omitted()


def _placeholder(name: str) -> Callable[..., object]:
    """Choose the placeholder for a pickled global, without importing its module."""
    if name in NUMPY_SCALARS:
        return _number
    module, _, attribute = name.rpartition(".")
    kind = getattr(sys.modules.get(module), "__dict__", {}).get(attribute)
    return _OmittedDict if isinstance(kind, type) and issubclass(kind, dict) else _Omitted


def read_safely(path: Path, device: torch.device | str = "cpu") -> Any:
    """Load a file with ``weights_only``. Pass each part that is used through ``intact``.

    Other objects, such as a ``Namespace`` of hyperparameters, become placeholders. Before PyTorch
    2.6, they make the whole file unreadable.
    """
    with _placeholders_for(path):
        return torch.load(path, map_location=device, weights_only=True)


def map_safely(path: Path) -> Any:
    """Like ``read_safely``, but memory-map the tensors, so that they take no memory of their own.

    Copy each tensor that is kept: reading it after the file was overwritten crashes the process.
    """
    with _placeholders_for(path), suppress(RuntimeError, OSError):
        return torch.load(path, map_location="cpu", weights_only=True, mmap=True)
    return read_safely(path)  # an old format, or a file system without memory maps


@contextmanager
def _placeholders_for(path: Path) -> Generator[None]:
    with ExitStack() as stack:
        if torch.__version__ >= "2.6" and zipfile.is_zipfile(path):
            names = torch.serialization.get_unsafe_globals_in_checkpoint(path)
            placeholders: list[Any] = [(_placeholder(name), name) for name in names]
            stack.enter_context(torch.serialization.safe_globals(placeholders))
        yield


def is_intact(value: object) -> bool:
    """Whether a part of the result of ``read_safely`` is free of placeholders."""
    if isinstance(value, Mapping):
        return all(map(is_intact, value.items()))
    if isinstance(value, (list, tuple, set)):
        return all(map(is_intact, value))
    return not issubclass(value if isinstance(value, type) else type(value), _Omitted)


def intact[T](value: T) -> T:
    """Return ``value``, or raise ``ValueError`` unless it ``is_intact``."""
    if not is_intact(value):
        raise ValueError(NOT_INTACT)
    return value


def load_optimizer(optimizer: Any, saved: Mapping[str, Any], *, is_scheduled: bool) -> None:
    """Load an optimizer's state. If it ``is_scheduled``, its learning rates stay as they are."""
    kept = (*KERNEL_OPTIONS, "lr", "initial_lr") if is_scheduled else KERNEL_OPTIONS
    groups = [
        own | group | {key: own[key] for key in kept if key in own}
        for own, group in zip(optimizer.param_groups, saved["param_groups"], strict=True)
    ]
    optimizer.load_state_dict(intact({**saved, "param_groups": groups}))


def rates_in(groups: Sequence[Mapping[str, Any]]) -> list[Any]:
    """Return the learning rate of each parameter group."""
    return [group.get("lr") for group in groups]


def set_rates(optimizer: Any, rates: Sequence[Any]) -> None:
    """Set the learning rate of each parameter group."""
    for group, rate in zip(optimizer.param_groups, rates, strict=True):
        group["lr"] = rate
