"""Gives each training of a script a run of its own, a *trial*, below one address.

A training continues the trial that has its job, and otherwise begins the next one. A job's
description does not show everything, so two trainings of one process never share a trial: among
trials that look alike, the nodes agree by their order. A training that is interrupted, or whose
cell fails, does not count, since it will be run again.
"""

import itertools
import os
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Collection, Coroutine, Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from gradientmail.errors import GradientMailError, RunConfigMismatch, SchemaMismatch
from gradientmail.features.admission.admission import LATE, Intent
from gradientmail.features.admission.comparison import differences
from gradientmail.features.admission.jobs import Job, JobLog
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.browsing import Subfolder, url_below
from gradientmail.mailbox.urls import path_of
from gradientmail.node.records import ExtendedExchange
from gradientmail.session.lateness import is_unfinished, sees_unfinished
from gradientmail.session.lookup import read_run
from gradientmail.utils.cells import after_each_cell, is_in_cell


class Trial(NamedTuple):
    """One training of a sweep."""

    number: int
    address: str
    restart: bool | str
    """The argument of its session. If the node has seen the sweep unfinished, it is only late."""


class _Stored(NamedTuple):
    """A trial in the mailbox. Its job is empty if no node has described it."""

    run_id: str
    job: Job


@dataclass(eq=False)
class _History:
    """What this process knows of the sweep at one address, so that it reads each trial once."""

    stored: dict[int, _Stored] = field(default_factory=dict)
    last: int = 0
    """The number of the last trial that it has seen."""
    was_unfinished: bool = False
    taken: set[int] = field(default_factory=set)
    """The trials that its trainings have had."""
    given_back: set[int] = field(default_factory=set)
    """Those of the trainings that did not count."""
    of_cell: set[int] = field(default_factory=set)
    """Those that the current cell has taken."""
    refusing: set[int] = field(default_factory=set)
    """Those that have refused a training which looked like theirs."""

    def __post_init__(self) -> None:
        after_each_cell(self._after_cell)

    def _after_cell(self, has_failed: bool) -> None:
        if has_failed:
            self.give_back(self.of_cell)
        self.of_cell = set()

    def give_back(self, numbers: set[int]) -> None:
        """Free these trials for later trainings."""
        self.taken -= numbers
        self.given_back |= numbers

    async def free_trials(
        self, top: ExtendedExchange
    ) -> AsyncGenerator[tuple[int, _Stored | None]]:
        """Yield the trials that are not taken, by number. The last is the first that has no run."""
        newest = max(self.stored.keys() | self.taken, default=None)
        if newest is not None and await self._forget_if_deleted(top, newest):
            for number in self.stored.keys() | self.taken:
                await self._forget_if_deleted(top, number)
        for number in itertools.count():
            if number in self.taken:
                continue
            if number not in self.stored and (trial := await _read_trial(top, number)):
                self.stored[number] = trial
            yield number, self.stored.get(number)
            if number not in self.stored:
                return

    async def _forget_if_deleted(self, top: ExtendedExchange, number: int) -> bool:
        manifest = await _trial_in(top, number).manifest()
        known = self.stored.get(number)
        if manifest is not None and (known is None or known.run_id == manifest.run_id):
            return False
        self.stored.pop(number, None)
        for numbers in (self.taken, self.given_back, self.refusing):
            numbers.discard(number)
        return True

    async def has_other_hparams(self, top: ExtendedExchange, number: int, job: Job) -> bool:
        """Whether hyperparameters that refuse no node still show that this is another trial.

        Any does so at a finished trial, and otherwise one in which the trials differ. One in which
        the nodes of a trial have differed concerns the machine.
        """
        jobs = [each.job for each in self.stored.values()]
        names = {
            each.name
            for each in differences(job, self.stored[number].job)
            if each.part == "other" and each.name.startswith("hparams.")
        }
        names = names.difference(*(each.variations for each in jobs))
        swept = {each.name for other in jobs for each in differences(other, jobs[0])}
        if not names or names & swept:
            return bool(names)
        return not await is_unfinished(_trial_in(top, number))

    async def is_unfinished(self, top: ExtendedExchange) -> bool:
        """Whether the sweep has no trial yet, or its last one is unfinished."""
        self.last = max(self.last, *self.taken, 0)
        while await _trial_in(top, self.last + 1).manifest() is not None:
            self.last += 1
        return await is_unfinished(_trial_in(top, self.last))


_histories = defaultdict[str, _History](_History)


class Sweep:
    """Finds the trial of each training that uses one address."""

    def __init__(self, address: object, taken: Collection[int] = ()) -> None:
        """``taken`` are the trials of earlier processes of the same command."""
        if not isinstance(address, str | Path):
            raise TypeError("sweep=True needs the mailbox as a folder or a URL, not as a store")
        folder = path_of(str(address))  # a trial may change the working directory
        self._address = str(address) if folder is None else str(Path(folder).absolute())
        self._process = os.getpid()
        history = self._history
        history.taken.update(taken)
        if not history.was_unfinished:
            top = self.mailbox_at(self._address)
            history.was_unfinished = sees_unfinished(top, history.is_unfinished)

    @property
    def _history(self) -> _History:
        return _histories[self._address]

    def trial_for(self, job: Job, options: Mapping[str, object]) -> Trial:
        """Return the trial of ``job``, for a session with these ``options``. On the first rank.

        Of the trials that would admit the job, it is the first that differs least.
        """
        intent = Intent.checked(
            options.get("restart", False), options.get("changes", ()), options.get("config")
        )
        job = replace(job, config=intent.config)
        history = self._history

        async def choose(top: ExtendedExchange) -> int:
            distances: dict[int, int] = {}
            async for number, trial in history.free_trials(top):
                if trial is None:
                    return min(distances, key=distances.__getitem__, default=number)
                if number in history.refusing and not (intent.is_restart or intent.changes):
                    continue
                if not (
                    trial.job.settings or trial.job.config
                ):  # only its place in the order identifies it
                    return next(iter(distances), number)
                distance = _distance(job, trial.job, intent.changes)
                if distance == 0:
                    return number
                if distance is not None and not await history.has_other_hparams(top, number, job):
                    distances[number] = distance
            raise AssertionError("the last free trial has no run")

        number = self._read(choose)
        restart = number in history.given_back or (LATE if history.was_unfinished else False)
        return Trial(number, url_below(self._address, _name(number)), restart)

    def may_continue(self, run_id: str) -> bool:
        """Whether the next training could be that of this run. On the first rank."""

        async def find(top: ExtendedExchange) -> bool:
            free = [trial async for _, trial in self._history.free_trials(top)]
            return any(trial and trial.run_id == run_id for trial in free)

        return self._read(find)

    def _read[T](self, read: Callable[[ExtendedExchange], Coroutine[Any, Any, T]]) -> T:
        if os.getpid() != self._process:
            raise GradientMailError(
                "sweep=True cannot follow trainings in processes that the trainer spawns. Use the "
                'strategy "ddp", or give each trial an address of its own'
            )
        return read_run(self.mailbox_at(self._address), read)

    @contextmanager
    def joining(self, trial: Trial) -> Generator[None]:
        """Take ``trial`` once the block has joined its run."""
        history = self._history
        try:
            yield
        except (RunConfigMismatch, SchemaMismatch) as error:
            if is_in_cell():
                history.refusing.add(trial.number)
                error.add_note("For a new trial of this sweep, run the cell again.")
            else:
                history.taken.add(trial.number)
            raise
        history.taken.add(trial.number)
        history.of_cell.add(trial.number)

    def give_back(self, trial: Trial) -> None:
        """Let a later training continue ``trial``, since its own was interrupted."""
        self._history.give_back({trial.number})

    def mailbox_at(self, address: str) -> Mailbox | str:
        """Return what a session takes for this address."""
        return address


async def is_sweep_unfinished(top: ExtendedExchange) -> bool:
    """Whether the sweep below this address has no trial yet, or its last one is unfinished."""
    return await _History().is_unfinished(top)


def _distance(own: Job, trial: Job, changes: Collection[str]) -> int | None:
    """Return in how many things two jobs differ; None if the trial would refuse the node."""
    # A batching that is still unknown is taken for the trial's, unless something else differs.
    found = differences(replace(own, batching=own.batching or trial.batching), trial)
    if any(each.part == "other" for each in found):
        found = differences(own, trial)
    named = [each for each in found if each.is_among(changes)]
    unstated = [each for each in found if not (each in named or any(map(each.repeats, named)))]
    if any(each.part != "other" for each in unstated):
        return None
    return len(found) + (own.batching not in ((), trial.batching))


async def _read_trial(top: ExtendedExchange, number: int) -> _Stored | None:
    exchange = _trial_in(top, number)
    manifest = await exchange.manifest()
    if manifest is None:
        return None
    described = await JobLog(exchange.mailbox, manifest.run_id).newest()
    return _Stored(manifest.run_id, described.job if described else Job())


def _name(number: int) -> str:
    return f"trial-{number}"


def _trial_in(top: ExtendedExchange, number: int) -> ExtendedExchange:
    return ExtendedExchange(Subfolder(top.mailbox, f"{_name(number)}/"))
