"""Spells options in messages as Python arguments, or as flags under ``gradientmail run``."""

import json
import shlex
from collections.abc import Collection, Generator
from contextlib import contextmanager

from gradientmail.events.shell import advised_in_shell
from gradientmail.utils.cells import is_in_cell

FLAGS = {
    'deal="name"': "--deal NAME",
    "restart=True": "--restart",
    "resume=False": "--no-resume",
    "model_files=False": "--no-model-files",
    "manage_outputs=False": "--no-manage-outputs",
    "sweep=True": "--sweep",
    "deal=False": "--no-deal",
    'buffers="local"': "--buffers local",
    'scratch="folder"': "--set scratch=FOLDER",
    "max_requests_per_minute=N": "--set max_requests_per_minute=N",
    "DiLoCo.auto(best_metric=NAME)": "--set best_metric=NAME",
    "DiLoCo.auto(rate_factor=1)": "--rate-factor 1",
    "DiLoCo.auto(fine_tuning=True)": "--fine-tuning",
    "DiLoCo.auto(fine_tuning=False)": "--no-fine-tuning",
}


_in_use: dict[str, str] = {}
_commands: list[None] = []
"""An entry for each command that runs in this process."""


@contextmanager
def in_command() -> Generator[None]:
    """During this block, the user is at a shell, having typed a ``gradientmail`` command."""
    _commands.append(None)
    try:
        yield
    finally:
        _commands.pop()


def is_in_shell() -> bool:
    """Whether this process is a ``gradientmail`` command, or has its options from one."""
    return bool(_commands or _in_use)


def use_flags() -> None:
    """Spell options as flags from now on, because they came from the command line."""
    _in_use.update(FLAGS)


def as_user_writes(advice: str, address: str = "") -> str:
    """Return ``advice`` for the run at ``address``. After ``use_flags``, it names flags."""
    for argument, flag in _in_use.items():
        advice = advice.replace(argument, flag)
    return advice.replace("restart=True", _with_command("restart=True", "--restart", address))


def changes_as_user_writes(
    names: Collection[str], address: str = "", *, restart: bool = False
) -> str:
    """Spell what states a change of these settings, and any ``restart``, for the run there."""
    argument = f"changes={json.dumps(list(names))}"
    flags = " ".join(f"--change {shlex.quote(name)}" for name in names)
    if restart:
        argument += " and restart=True"
        flags += " --restart"
    return flags if _in_use else _with_command(argument, flags, address)


def _with_command(argument: str, flags: str, address: str) -> str:
    """Add the command that passes ``argument`` for one start. A notebook has no such command."""
    if is_in_cell():
        return argument
    return f"{argument} (or, without an edit: {advised_in_shell('run', address)} {flags} -- ...)"
