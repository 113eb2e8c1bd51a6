"""A node's own settings, and the checks of the arguments of ``Session`` that they come from.

All other options belong to the run. A check takes an argument's name and value, and returns the
setting. It raises ``TypeError`` or ``ValueError`` with a message that says what to pass.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Annotated, Any, NamedTuple, Self, get_args, get_origin

from gradientmail.backend.base import Backend
from gradientmail.core.exchange.node_ids import default_learner_id, learner_id_of
from gradientmail.core.syncer.settings import POLL, QUICK_POLL, Settings
from gradientmail.features.scratch.budget import Where
from gradientmail.utils.checks import count_of, expanded, seconds_of, share_of

type ArgumentCheck = Callable[[str, Any], object]


class Argument(NamedTuple):
    """Says which argument of ``Session`` a setting comes from, and checks it."""

    check: ArgumentCheck
    name: str = ""
    """The argument's name, if it is not the field's."""


def _optional(check: ArgumentCheck, default: object = None) -> ArgumentCheck:
    return lambda name, value: default if value is None else check(name, value)


def _learner_id(_name: str, value: str | None) -> str:
    return default_learner_id() if value is None else learner_id_of(value)


def _quick_poll(_name: str, poll_interval: object) -> float | None:
    return QUICK_POLL if poll_interval is None else None


def _is_compressed(name: str, value: object) -> bool:
    if not isinstance(value, str) or value not in ("off", "zstd"):
        raise ValueError(f'{name} must be "off" or "zstd", not {value!r}')
    return value == "zstd"


def _bool(name: str, value: object) -> bool:
    if not isinstance(value, bool):
        raise TypeError(f"{name} must be True or False, not {value!r}")
    return value


def _optional_bool(name: str, value: object) -> bool | None:
    if not isinstance(value, bool | None):
        raise TypeError(f"{name} must be True, False or None, not {value!r}")
    return value


def _optional_backend(name: str, value: object) -> Backend | None:
    if value is not None and not isinstance(value, Backend):
        raise TypeError(
            f"{name} must be None, or a backend such as NumpyBackend() of gradientmail.backend, "
            f"not {value!r}"
        )
    return value


def scratch_of(name: str, value: object) -> Where:
    """Return a scratch folder as an absolute path, ``"auto"`` or None; raise if it is unusable."""
    if value is None:
        return None
    if not isinstance(value, str | Path):
        raise TypeError(f'{name} must be a folder, "auto", or None for memory, not {value!r}')
    path = str(value)
    if not path or "://" in path or "\0" in path:
        raise ValueError(f"{name} must be the path of a local folder, not {path!r}")
    return "auto" if value == "auto" else expanded(name, path).absolute()


def _rescue_dir(name: str, value: object) -> Path | None:
    if value is None:
        return None
    if not isinstance(value, str | Path):
        raise TypeError(f"{name} must be a folder, or None to save no file, not {value!r}")
    if "://" in str(value):
        raise ValueError(f"{name} must be the path of a local folder, not {value!r}")
    return expanded(name, value)


@dataclass(frozen=True)
class ExtendedSettings(Settings):
    """The validated options that apply to one node: the core's, and those of the features."""

    learner: Annotated[str, Argument(_learner_id, "learner_id")]
    poll_interval: Annotated[float, Argument(_optional(seconds_of, POLL))] = POLL
    lease_every: Annotated[float, Argument(seconds_of)] = 60.0
    lease_timeout: Annotated[float, Argument(seconds_of)] = 120.0
    compressed: Annotated[bool, Argument(_is_compressed, "compression")] = False
    quick_poll: Annotated[float | None, Argument(_quick_poll, "poll_interval")] = None
    stop_timeout: Annotated[float | None, Argument(_optional(seconds_of))] = None
    backend: Annotated[Backend | None, Argument(_optional_backend)] = None
    carry: Annotated[float | None, Argument(_optional(share_of))] = None
    scratch: Annotated[Where, Argument(scratch_of)] = None
    threads: Annotated[int | None, Argument(_optional(count_of))] = None
    """The threads for work on tensors; None until the session has counted its spare cores."""
    is_billed: Annotated[bool | None, Argument(_optional_bool, "billed")] = False
    """Whether downloads from the store cost money; None until inferred from its address."""
    local_ranks: int = 1
    """The number of the node's ranks that run on this machine."""
    stage_on_device: Annotated[bool, Argument(_bool)] = True
    max_requests_per_minute: Annotated[int | None, Argument(_optional(count_of))] = None
    """The request budget of all nodes together. This node uses its share of it."""
    rescue_dir: Annotated[Path | None, Argument(_rescue_dir)] = None
    recover_from_nan: Annotated[bool, Argument(_bool)] = True

    @classmethod
    def from_arguments(cls, arguments: Mapping[str, object]) -> Self:
        """Check the arguments of a ``Session``, given by name."""
        values: dict[str, Any] = {}
        for field in fields(cls):
            if get_origin(field.type) is Annotated:
                _, argument = get_args(field.type)
                name = argument.name or field.name
                values[field.name] = argument.check(name, arguments[name])
        # A lease that is renewed too late would look like a crash.
        values["lease_every"] = min(values["lease_every"], values["lease_timeout"] / 2)
        return cls(**values)
