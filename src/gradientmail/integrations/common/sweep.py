"""Gives each training of a script a run of its own, a *trial*, below one address.

Every node runs the same script, so the nodes agree on a trial by counting their trainings. If they
did not, the trial's job would differ, and its run would refuse the node.
"""

import os
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from gradientmail.errors import GradientMailError
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import Exchange
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.browsing import Subfolder, url_below
from gradientmail.mailbox.urls import path_of
from gradientmail.node.run import read_run
from gradientmail.session import lookup
from gradientmail.utils.process_start import started_at

_begun = Counter[str]()
"""By address, the trials that this process has begun."""


class Trial(NamedTuple):
    """One training of a sweep."""

    number: int
    address: str
    is_passed: bool
    """Whether the other nodes have gone on to a later trial, and this node may catch up."""


class Sweep:
    """Counts the trainings that use one address."""

    def __init__(self, address: object) -> None:
        if not isinstance(address, str | Path):
            raise TypeError("sweep=True needs the mailbox as a folder or a URL, not as a store")
        folder = path_of(str(address))  # a trial may change the working directory
        self._address = str(address) if folder is None else str(Path(folder).absolute())
        self._process = os.getpid()

    def next_trial(self) -> Trial:
        """Return the trial that follows the last one that was begun. On the first rank."""
        if os.getpid() != self._process:
            raise GradientMailError(
                "sweep=True cannot count trainings in processes that the trainer spawns. Use the "
                'strategy "ddp", or give each trial an address of its own'
            )
        number = self._count()
        mailbox = self.mailbox_at(self._address)
        is_passed = lookup.read_run(mailbox, lambda top: _is_passed(top.mailbox, number))
        return Trial(number, url_below(self._address, _name(number)), is_passed)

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


async def _is_passed(top: Mailbox, number: int) -> bool:
    """Whether a later trial exists, and the sweep was not over when this script was started."""
    last = None
    while True:
        number += 1
        exchange = Exchange(Subfolder(top, f"{_name(number)}/"))
        if (manifest := await exchange.manifest()) is None:
            break
        last = exchange, read_run(manifest)
    if last is None:
        return False
    exchange, run = last
    commits = await lookup.commit_log(exchange, run)
    records = map(commits.newest, range(len(run.fragments)))
    marks = {layout.END, layout.early_stop_key(commits.next_round)}
    is_marked = not marks.isdisjoint(await exchange.keys(layout.LEASES))
    is_over = is_marked or run.ledger(filter(None, records)).is_finished
    ended_at = None if commits.latest is None else commits.latest.closed_at
    return not is_over or started_at() < (ended_at or 0.0)
