"""Gives each training of a script a run of its own, a *trial*, below one address.

Every node runs the same script, so the nodes agree on a trial by counting their trainings. If they
did not, the trial's job would differ, and its run would refuse the node.
"""

import os
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from gradientmail.errors import GradientMailError
from gradientmail.features.admission.admission import LATE
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.browsing import Subfolder, url_below
from gradientmail.mailbox.urls import path_of
from gradientmail.node.records import Exchange
from gradientmail.session.lateness import is_unfinished, sees_unfinished

_begun = Counter[str]()
"""By address, the trials that this process has begun."""
_unfinished = set[str]()
"""The addresses of the sweeps that this process has seen unfinished."""


class Trial(NamedTuple):
    """One training of a sweep."""

    number: int
    address: str
    restart: bool | str
    """The argument of its session. If the node has seen the sweep unfinished, it is only late."""


class Sweep:
    """Counts the trainings that use one address."""

    def __init__(self, address: object) -> None:
        if not isinstance(address, str | Path):
            raise TypeError("sweep=True needs the mailbox as a folder or a URL, not as a store")
        folder = path_of(str(address))  # a trial may change the working directory
        self._address = str(address) if folder is None else str(Path(folder).absolute())
        self._process = os.getpid()
        is_known = self._address in _unfinished
        if not is_known and sees_unfinished(self.mailbox_at(self._address), is_sweep_unfinished):
            _unfinished.add(self._address)

    def next_trial(self) -> Trial:
        """Return the trial that follows the last one that was begun. On the first rank."""
        if os.getpid() != self._process:
            raise GradientMailError(
                "sweep=True cannot count trainings in processes that the trainer spawns. Use the "
                'strategy "ddp", or give each trial an address of its own'
            )
        number = self._count()
        restart = LATE if self._address in _unfinished else False
        return Trial(number, url_below(self._address, _name(number)), restart)

    def begin(self, trial: Trial) -> None:
        """Count ``trial``. A trainer that only prepares, or that tries again, uses up no number."""
        _begun[self._address] = trial.number + 1

    def mailbox_at(self, address: str) -> Mailbox | str:
        """Return what a session takes for this address."""
        return address

    def _count(self) -> int:
        return _begun[self._address]


def _name(number: int) -> str:
    return f"trial-{number}"


async def is_sweep_unfinished(top: Exchange) -> bool:
    """Whether the sweep below this address has no trial yet, or its last one is unfinished."""
    number = 0
    while await _trial_in(top, number + 1).manifest() is not None:
        number += 1
    return await is_unfinished(_trial_in(top, number))


def _trial_in(top: Exchange, number: int) -> Exchange:
    return Exchange(Subfolder(top.mailbox, f"{_name(number)}/"))
