"""Adds the address and the flags of ``gradientmail run`` to the arguments of a script's node.

The command fills in what the script leaves open. Where both give a value, the two must agree.
"""

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import wraps
from pathlib import Path
from typing import Any, Self
from urllib.parse import parse_qs

from gradientmail import backend as backends
from gradientmail.algorithm.diloco import DiLoCo, given
from gradientmail.backend.base import Backend
from gradientmail.errors import RunConfigMismatch
from gradientmail.events.advice import advised
from gradientmail.events.reporting import inform, print_from, shown_address
from gradientmail.events.spelling import use_flags
from gradientmail.features.admission.admission import LATE
from gradientmail.features.departures.causes import SIGNAL_STATUS, STOPPED_STATUS
from gradientmail.mailbox.description import description_of
from gradientmail.mailbox.redacting import KEY_VARIABLE
from gradientmail.mailbox.urls import open_with_key, path_of
from gradientmail.node.arguments import check_algorithm
from gradientmail.utils.launch_folder import LaunchFolder, note

MAILBOX = "GRADIENTMAIL_MAILBOX"
NODE = "GRADIENTMAIL_NODE"
RESTART = "GRADIENTMAIL_RESTART"
CHANGES = "GRADIENTMAIL_CHANGES"
FOR_CALLBACKS = {"count", "deal", "resume", "sweep", "model_files", "manage_outputs"}
"""The flags that are arguments of the callbacks, and not of ``Session``."""
COMBINED = {"mailbox", "restart", "changes", "algorithm", "level", "unfinished"}
"""The flags that do not simply stand in for a keyword of ``Session``."""


def as_variables(flags: Mapping[str, Any]) -> dict[str, str]:
    """Return the documented environment variables for those of these flags that have one."""
    variables = {
        MAILBOX: flags["mailbox"],
        NODE: flags.get("learner_id"),
        RESTART: "1" if flags.get("restart") else "",
        CHANGES: ",".join(flags.get("changes", ())),
    }
    return {name: value for name, value in variables.items() if value}


def _from_variables() -> dict[str, Any]:
    restart = os.environ.get(RESTART, "")
    if restart not in ("", "0", "1"):
        raise ValueError(f"{RESTART} must be 1 or 0, not {restart!r}")
    flags = {
        "mailbox": os.environ.get(MAILBOX),
        "learner_id": os.environ.get(NODE),
        "restart": restart == "1",
        "changes": [name.strip() for name in os.environ.get(CHANGES, "").split(",") if name],
    }
    return {name: value for name, value in flags.items() if value}


@dataclass(frozen=True)
class Launch:
    """What the command that has started this process says about its node."""

    flags: Mapping[str, Any]
    """The flags that were given, by the names of their arguments in Python.

    ``level`` is that of the lines to print. ``unfinished`` is the address at which the command has
    seen no finished job, with whether it has looked for a sweep there.
    """

    @classmethod
    def inherited(cls) -> Self:
        """Read the flags. Under ``gradientmail run``, messages follow them from now on."""
        folder = LaunchFolder.find()
        flags: dict[str, Any] = {} if folder is None else folder.read_arguments()
        if flags:
            use_flags()
            print_from(flags["level"])
        return cls(flags | _from_variables())

    def choice(self, name: str, own: Any, default: object = None) -> Any:
        """Return the flag ``name`` if the script has left the ``default``, and else its ``own``."""
        if name not in self.flags:
            return own
        flag = self.flags[name]
        if own is None or own == default:
            return flag
        if own != flag and _text(own) != _text(flag):
            raise disagreement(name, _text(own), _text(flag))
        return own

    def applied(
        self, mailbox: Any, options: Mapping[str, Any], *, is_sweep: bool = False
    ) -> tuple[Any, dict[str, Any]]:
        """Return the mailbox and the keywords of ``Session``, for a script that passes these.

        With ``is_sweep``, the mailbox is that of a callback which gives each trial an address.
        """
        flags = self.flags
        mailbox = self._mailbox(mailbox, is_above=bool(flags.get("sweep")) and not is_sweep)
        merged = dict(options)
        for name in flags.keys() - FOR_CALLBACKS - COMBINED:
            merged[name] = self.choice(name, options.get(name))
        if "backend" in flags and isinstance(merged["backend"], str):
            merged["backend"] = getattr(backends, merged["backend"])()
        if "algorithm" in flags:
            merged["algorithm"] = _combined(options.get("algorithm"), flags["algorithm"])
        if "changes" in flags:
            own = options.get("changes", ())
            merged["changes"] = [*([own] if isinstance(own, str) else own), *flags["changes"]]
        if flags.get("restart"):
            merged["restart"] = True
        elif flags.get("unfinished") == (flags.get("mailbox"), is_sweep):
            merged["restart"] = options.get("restart") or LATE
        return (mailbox if is_sweep else self.with_key(mailbox)), merged

    def _mailbox(self, own: Any, *, is_above: bool) -> Any:
        """With ``is_above``, the script's address has to lie below the command's."""
        address = self.flags.get("mailbox")
        if address is None and own is None:
            raise TypeError(
                "pass the run's address as mailbox, or start the script with: "
                f"{advised('run')} -- ..."
            )
        if address is None:
            return own
        own = address if own is None else own
        place = _place(own)
        is_below = place.startswith(f"{_place(address)}/")
        if not place or (is_above and is_below):
            return own
        if not is_above and place == _place(address):
            if _query(own) is None or not _query(address) or _query(own) == _query(address):
                return own
            if not _query(own):
                return address
        advice = "Leave it out of the script, or pass the same to both"
        if is_above:
            advice = "With --sweep, give each session an address below the command's"
        elif is_below:
            advice = "If the script trains several runs below the command's address, pass --sweep"
        raise disagreement("the mailbox", str(own), address, advice)

    def with_key(self, mailbox: Any) -> Any:
        """Return ``mailbox``, opened with the command's customer key if there is one."""
        key = os.environ.get(KEY_VARIABLE)
        if key and "mailbox" in self.flags and isinstance(mailbox, str):
            return open_with_key(mailbox, key)
        return mailbox


def following_launch[F: Callable[..., None]](init: F) -> F:
    """Wrap the constructor of ``Session``, so that it also gets the command's flags."""

    @wraps(init)
    def launched(self: Any, model: object, mailbox: object = None, **options: Any) -> None:
        if self._FOLLOWS_LAUNCH:
            mailbox, options = Launch.inherited().applied(mailbox, options)
        init(self, model, mailbox, **options)

    return launched  # type: ignore[return-value, bad-return]


def disagreement(
    name: str, own: str, flag: str, advice: str = "Leave it out of one, or pass the same to both"
) -> RunConfigMismatch:
    """Return the error for a value that differs between the script and its command."""
    note("final")
    source = "for gradientmail run" if LaunchFolder.find() else "in a GRADIENTMAIL_ variable"
    return RunConfigMismatch(f"{name} is {own} in the script, but {flag} {source}. {advice}")


def _text(value: object) -> str:
    return type(value).__name__ if isinstance(value, Backend) else str(value)


def _place(mailbox: object) -> str:
    """Return the same text for all spellings of an address; empty if a store does not tell it."""
    if isinstance(mailbox, str | Path):
        address = str(mailbox)
        folder = path_of(address)
    else:
        address = shown_address(mailbox) if "://" in shown_address(mailbox) else ""
        folder = description_of(mailbox).folder
    return os.path.realpath(folder) if folder else address.partition("?")[0].rstrip("/")


def _query(mailbox: object) -> dict[str, list[str]] | None:
    """Return the options in an address, such as an endpoint; None for a store."""
    return parse_qs(mailbox.partition("?")[2]) if isinstance(mailbox, str) else None


def _combined(own: DiLoCo | None, flags: DiLoCo) -> DiLoCo | None:
    """Return the script's options of the run, with those that only the command gives."""
    check_algorithm(own)
    wanted = given(flags)
    if own is None:
        return flags if wanted else None
    stated = given(own)
    for name, value in wanted.items():
        if stated.get(name, value) != value:
            raise disagreement(name, repr(stated[name]), repr(value))
    if wanted.keys() <= stated.keys():
        return own
    return replace(own, **wanted) if own.automatic is None else DiLoCo.auto(**stated | wanted)


# Joining and stopping


def note_joining() -> None:
    """Tell ``gradientmail run`` that this process joins, or exit if its node has been stopped."""
    folder = LaunchFolder.find()
    if folder and folder.has_reached("stopped"):  # a launcher may restart its workers
        sys.exit(STOPPED_STATUS)
    note("joined")


def added_signals(stop_on: Iterable[int]) -> frozenset[int]:
    """Return SIGTERM under ``gradientmail run``, unless the script deals with that itself."""
    is_free = signal.getsignal(signal.SIGTERM) == signal.SIG_DFL and signal.SIGTERM not in stop_on
    may_catch = threading.current_thread() is threading.main_thread()
    return frozenset({signal.SIGTERM} if is_free and may_catch and LaunchFolder.find() else ())


def with_added_signals(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return these keywords of ``Session``, with ``added_signals`` in ``stop_on``."""
    stop_on = options.get("stop_on", ())
    added = added_signals(stop_on)
    return {**options, "stop_on": (*stop_on, *added)} if added else dict(options)


def exit_unless_expected(stop_signal: int | None, stop_on: Iterable[int]) -> None:
    """Exit if one of the ``added_signals`` has ended the training. ``stop_on`` is the script's.

    A script that expects no signal would go on to publish a half-trained model.
    """
    if stop_signal == signal.SIGTERM and stop_signal not in stop_on and LaunchFolder.find():
        inform("SIGTERM ends the script here. To go on after the training, list it in stop_on")
        sys.exit(SIGNAL_STATUS + signal.SIGTERM)
