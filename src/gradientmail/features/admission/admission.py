"""Lets a node into its run only if it trains the run's job, and keeps that job's description.

The run's creator describes the job. Each later node is compared with that description, before it
takes a lease. A script may pass its loop or its data only after joining, and those parts are then
compared in the same way, before its first step.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.algorithm.run import ConfiguredRun
from gradientmail.backend.base import Parameters
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.syncer.polling.run_poller import RunPoller
from gradientmail.errors import RunConfigMismatch
from gradientmail.events.reporting import inform
from gradientmail.features.admission.comparison import RATES, Difference, differences, distinct
from gradientmail.features.admission.config import described as described_config
from gradientmail.features.admission.frozen import describe_frozen, other_base
from gradientmail.features.admission.jobs import (
    UNKNOWN_CODE,
    Job,
    JobLog,
    Revision,
    Settings,
    early_stop,
)
from gradientmail.features.admission.reached_rates import mark_of
from gradientmail.features.admission.refusals import MOST_SHOWN, Refusals
from gradientmail.features.admission.upgrade import jobs as upgrade
from gradientmail.features.admission.upgrade.code import with_todays_hashes
from gradientmail.features.job.keys import END
from gradientmail.features.job.run_end import ending_of
from gradientmail.features.model_state.keys import CONSTANTS, MODEL_FILES
from gradientmail.features.sharding.catalog import Catalog
from gradientmail.features.sharding.recognizer import has_several_data_sets
from gradientmail.utils.project_sources import project_sources

LATE = "late"
"""A private value of the argument ``restart``: see ``session/lateness.py``."""
SEEDS = ("trainer.seed", "trainer.data_seed")
"""Nodes may have seeds of their own. They only show that one process has begun a second trial."""

_joined = set[tuple[str, str]]()
"""The ids of the runs that this process has joined, each with its node's name."""


@dataclass(frozen=True, slots=True)
class Statement:
    """What a training loop or a trainer's callback says about its job."""

    describe: Callable[[int, bool], Job] = lambda _ranks, _has_length: Job()
    """Gets the node's ranks, and whether the run has a length. Only the first rank calls it."""
    early_stopping: Settings = field(default_factory=dict)
    """The settings of the trainer's early stopping, if an earlier stop by them is to hold."""
    data_name: str = ""
    hint: str = ""
    """How the script can tell its batching, if it has not."""
    in_use: Settings = field(default_factory=dict)
    """The values that the optimizers hold. A checkpoint may have replaced the script's."""
    rates: Callable[[], Sequence[float]] | None = None
    """Returns the current learning rates, if the script may build its optimizer from saved ones."""
    replays_schedule: bool = False
    """Whether a scheduler begins at its start, so that it would decay a saved rate again."""


@dataclass(frozen=True, slots=True)
class Intent:
    """The arguments ``restart``, ``changes`` and ``config`` of ``Session``."""

    is_restart: bool = False
    changes: tuple[str, ...] = ()
    has_seen_unfinished: bool = False
    config: Settings = field(default_factory=dict)

    @classmethod
    def checked(cls, restart: object, changes: object, config: object = None) -> "Intent":
        """Raise ``TypeError`` for an argument of the wrong kind."""
        if not isinstance(restart, bool) and restart != LATE:
            raise TypeError(f"restart must be True or False, not {restart!r}")
        names = tuple(changes) if isinstance(changes, (list, tuple, set)) else (changes,)
        if not all(isinstance(name, str) for name in names):
            raise TypeError(f'changes must be names of settings, such as ["lr"], not {changes!r}')
        return cls(
            restart is True, tuple(map(str, names)), restart == LATE, described_config(config)
        )


class Admission:
    """Compares one node with its run's job. Each method raises ``RunConfigMismatch`` to refuse it.

    Used on the first rank. The coroutines run on the background thread.
    """

    def __init__(
        self,
        statement: Statement,
        intent: Intent,
        parameters: Parameters,
        *,
        address: str,
        learner: str,
        ranks: int,
    ) -> None:
        """Make it before the model gets the run's weights."""
        self._statement = statement
        self._intent = intent
        self._address = address
        self._learner = learner
        self._ranks = ranks
        self._frozen = describe_frozen(parameters)
        self._sources = project_sources()
        self._own: dict[bool, Job] = {}
        """The node's job, by whether the run has a length."""
        self.job = Job()
        """The run's description, once the node is admitted."""
        self.has_described = False
        """Whether this node has given the run its first description."""
        self.has_stopped_early = False
        """Whether early stopping has ended the job before this node joined."""

    def job_of(self, statement: Statement, algorithm: DiLoCo) -> Job:
        """Return what ``statement`` says in a run with these options. It may read some data."""
        return statement.describe(self._ranks, algorithm.total_samples is not None)

    def describe(self, algorithm: DiLoCo) -> Revision:
        """Describe the node's job in a run with these options. Call it on the training thread."""
        has_length = algorithm.total_samples is not None
        if has_length not in self._own:
            job = self.job_of(self._statement, algorithm)
            code: dict[str, tuple[str, ...]] = {
                module: (source.digest or UNKNOWN_CODE,) for module, source in self._sources.items()
            }
            config = self._intent.config
            self._own[has_length] = replace(job, config=config, frozen=self._frozen, code=code)
        return Revision(job=self._own[has_length], learner=self._learner)

    async def admit(
        self, exchange: Exchange, run: ConfiguredRun, poller: RunPoller, *, is_new: bool
    ) -> None:
        """Compare what ``describe`` has returned. The run ``is_new`` if the node first saw none."""
        self._exchange = exchange
        self._run = run
        self._poller = poller
        self._log = JobLog(exchange.mailbox, exchange.run_id)
        statement = self._statement
        self._statement = Statement()  # it holds the script's objects
        total = run.algorithm.total_samples
        self._is_finished = total is not None and (
            ending_of(poller).is_due or await exchange.mailbox.get(END) is not None
        )
        self._is_back = (exchange.run_id, self._learner) in _joined
        is_late = (is_new or self._intent.has_seen_unfinished) and not self._is_back
        may_load = is_late or self._intent.is_restart
        self._refusals = Refusals(self._address, total, self._is_finished, may_load)
        await self._compare(self._own[total is not None], statement, may_load=may_load)
        _joined.add((exchange.run_id, self._learner))

    async def compare_more(self, own: Job, statement: Statement, *, has_stepped: bool) -> None:
        """After ``admit``, compare a part of the job that the script has passed only now."""
        try:
            if own != Job():
                await self._compare(own, statement, may_load=True)
        except RunConfigMismatch as error:
            is_only_data = own == Job(data=own.data)
            if has_stepped:
                inform(f"this node has begun to train, and goes on, although {error}")
            elif not (is_only_data and await has_several_data_sets(self._exchange.mailbox)):
                raise

    async def _compare(self, own: Job, statement: Statement, *, may_load: bool) -> None:
        """Compare ``own`` with the description. Store what it adds to that, or changes.

        Unless the node ``may_load`` a finished run's model, such a run refuses it.
        """
        mailbox = self._exchange.mailbox
        await self._refuse_undone_changes(own, statement.in_use)
        while True:
            stored = await self._log.newest()
            known = [stored] if stored else await upgrade.descriptions(mailbox, self._run.manifest)
            described = min(known, key=lambda each: len(differences(own, each.job)))
            run = with_todays_hashes(described.job, self._sources)
            stated, others = await self._judge(own, run, statement)
            is_changed = any(each.part != "code" for each in stated)
            early_stops = () if is_changed else described.early_stops
            last_round = self._poller.next_round - 1
            stop = early_stop(last_round, statement.early_stopping, statement.data_name)
            self.has_stopped_early |= stop in early_stops and not self._is_finished
            if (self._is_finished or self.has_stopped_early) and not may_load:
                raise self._refusals.too_late()
            self.job = _revised(run, own, stated, is_first=stored is None)
            variations = {
                each.name: f"is {each.own} on {self._learner}, and {each.theirs} in the run"
                for each in others
            }
            self.job = replace(self.job, variations=variations | self.job.variations)
            changes = list(dict.fromkeys(each.as_change() for each in distinct(stated)))
            revised = self.job
            if self._is_finished:  # it only learns of code that may have its model
                changes = [each.as_change() for each in stated if each.part == "code"]
                revised = replace(run, code=self.job.code) if changes else described.job
            if revised == described.job and (stored or self._is_finished):
                break
            if stated and not self._is_finished:
                # The node stores them again, and leaves no stale ones if it dies before.
                has_other_base = any(each.part == "frozen" for each in stated)
                constants = [CONSTANTS] if has_other_base else []
                await self._exchange.delete([MODEL_FILES, *constants])
            revision = Revision(
                job=revised,
                learner=self._learner,
                round=self._poller.next_round,
                at=time.time(),
                changes=tuple(changes),
                early_stops=early_stops,
            )
            if await self._log.append(revision):
                self.has_described |= stored is None
                break
        if changes:
            inform(f"this node has changed the run's job: {', '.join(changes)}")
        if others:
            shown = "; ".join(map(str, distinct(others)[:MOST_SHOWN]))
            inform(f"this node trains the run's job, although {shown}")

    async def _judge(
        self, own: Job, run: Job, statement: Statement
    ) -> tuple[list[Difference], list[Difference]]:
        """Return the differences that the script has stated, and those that refuse no node."""
        found = differences(own, run)
        frozen = await other_base(
            own,
            run,
            self._exchange,
            self._run.manifest,
            self._poller.commit_log,
            has_other_seed="seed" in self._intent.changes and "frozen" not in self._intent.changes,
        )
        found += [Difference("frozen", f"frozen.{name}", "", "") for name in frozen]
        found += self._edits(own, run)
        if self._is_finished and self._is_back:
            found = [
                each._replace(part="settings") if each.name in SEEDS else each for each in found
            ]
        named = [each for each in found if each.is_among(self._intent.changes)]
        stated = [each for each in found if each in named or any(map(each.repeats, named))]
        if self._is_finished:  # it is too late to change how the model is trained
            stated = [each for each in stated if each.part in ("frozen", "code")]
        rest = [each for each in found if each not in stated]
        may_be_reached = () if statement.replays_schedule else rest
        reached = [each for each in may_be_reached if await self._reached(each, run)]
        others = [each for each in rest if each.part == "other" or each in reached]
        if refused := [each for each in rest if each not in others]:
            raise self._refusals.other_job(refused, statement.hint)
        if self._is_finished and (names := {statement.data_name, *own.data} - {""}):
            read = {entry.data.name for entry in await Catalog(self._exchange.mailbox).read()}
            if unread := names - read:
                raise self._refusals.unread_data(min(unread))
        return stated, others

    async def _reached(self, difference: Difference, run: Job) -> bool:
        """Whether the node's value is a learning rate that the run has itself reached."""
        with suppress(ValueError):
            if difference.part == "settings" and difference.short_name in RATES:
                return await self._log.has_mark(mark_of(run, float(difference.own)))
        return False

    def _edits(self, own: Job, run: Job) -> Iterator[Difference]:
        """Yield the modules whose code the run does not know. Only a length makes a run one job."""
        has_length = self._run.algorithm.total_samples is not None
        for module, (digest,) in own.code.items():
            known = run.code.get(module, (digest,))
            if digest in known:
                continue
            name = self._sources[module].name
            if has_length and (digest != UNKNOWN_CODE or "code" in self._intent.changes):
                yield Difference("code", name, digest, known[-1])
            else:
                yield Difference("other", f"the code of {name}", digest, known[-1])

    async def _refuse_undone_changes(self, own: Job, in_use: Settings) -> None:
        """Raise if the node states a change, but would train with a value that the job had."""
        for name, value in in_use.items():
            change = Difference("settings", name, own.settings.get(name, value), value)
            if change.own == value or not change.is_among(self._intent.changes):
                continue
            revisions = [await self._log.read(key) for key in await self._log.keys()]
            if any(each and each.job.settings.get(name) == value for each in revisions):
                raise RunConfigMismatch(
                    f"this node changes {name} to {change.own}, but its optimizer has the former "
                    f"value {value}, since load_state_dict restores that from a checkpoint. Start "
                    "the node without loading the optimizer and the scheduler"
                )


def _revised(run: Job, own: Job, stated: list[Difference], *, is_first: bool) -> Job:
    """Return the description with the parts that only ``own`` has, and its ``stated`` changes.

    Settings are taken whole, since they suit one batching.
    """
    parts = {each.part for each in stated}
    is_changed = bool(parts - {"frozen", "code", "config"})
    base = own if own.settings and (is_first or is_changed or not run.settings) else run
    if base is own and not (own.epochs or own.steps):  # a node that leaves the length to the run
        base = replace(own, epochs=run.epochs, steps=run.steps * (own.batching == run.batching))
    code = own.code | run.code
    for module, (digest,) in own.code.items():
        if digest not in code[module] and (digest != UNKNOWN_CODE or "code" in parts):
            code[module] = (*code[module], digest)
    return replace(
        base,
        data=run.data | own.data if "data" in parts else own.data | run.data,
        frozen=own.frozen if "frozen" in parts else run.frozen or own.frozen,
        config=own.config if "config" in parts else run.config or own.config,
        code=code,
        variations=run.variations,
    )
