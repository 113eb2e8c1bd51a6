"""Lets a node into its run only if it trains the run's job, and keeps that job's description.

The run's creator describes the job. Each later node is compared with that description, before it
takes a lease. A script may pass its loop or its data only after joining, and those parts are then
compared in the same way, before it trains on them.
"""

import shlex
import sys
import time
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field, replace

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.algorithm.fine_tuning import FROZEN
from gradientmail.backend.base import Parameters
from gradientmail.backend.fingerprints import differing
from gradientmail.errors import RunConfigMismatch
from gradientmail.events.base import shown_names
from gradientmail.events.reporting import inform
from gradientmail.events.spelling import as_user_writes, changes_as_user_writes
from gradientmail.events.texts import one_line
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.jobs import Job, JobLog, Revision, Settings, early_stop
from gradientmail.node.run import Run
from gradientmail.node.syncer.polling.run_poller import RunPoller
from gradientmail.session.data.recognizer import has_several_data_sets
from gradientmail.session.job.comparison import Difference, differences
from gradientmail.session.job.frozen import frozen_of
from gradientmail.session.job.settings import SCALED
from gradientmail.upgrade import jobs as upgrade
from gradientmail.utils.process_start import started_at

MOST_SHOWN = 8
"""An error lists at most this many differences."""

_REPLACED = ("length", "settings", "data")
"""The parts of a description that a node replaces, if nothing was ever trained by them."""
SEEDS = ("trainer.seed", "trainer.data_seed")
"""Nodes may have seeds of their own. They only show that one process has begun a second trial."""

_joined = set[str]()
"""The ids of the runs that this process has joined."""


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


@dataclass(frozen=True, slots=True)
class Intent:
    """The arguments ``restart`` and ``changes`` of ``Session``."""

    is_restart: bool = False
    changes: tuple[str, ...] = ()

    @classmethod
    def checked(cls, restart: object, changes: object) -> "Intent":
        """Raise ``TypeError`` for an argument of the wrong kind."""
        if not isinstance(restart, bool):
            raise TypeError(f"restart must be True or False, not {restart!r}")
        names = tuple(changes) if isinstance(changes, (list, tuple, set)) else (changes,)
        if not all(isinstance(name, str) for name in names):
            raise TypeError(f'changes must be names of settings, such as ["lr"], not {changes!r}')
        return cls(restart, tuple(map(str, names)))


class Admission:
    """Compares one node with its run's job. Each method raises ``RunConfigMismatch`` to refuse it.

    Used on the first rank. The coroutines run on the background thread.
    """

    def __init__(
        self,
        statement: Statement,
        intent: Intent,
        parameters: Parameters,
        model: object,
        *,
        address: str,
        learner: str,
        ranks: int,
    ) -> None:
        """Make it before the model gets the run's weights."""
        self._statement = statement
        self._intent = intent
        self._parameters = parameters
        self._learner = learner
        self._ranks = ranks
        self._argument = shlex.quote(address) if address else "<this run's address>"
        """The address as the argument of a command."""
        self._where = f"the run at {address or 'this address'}"
        self._fingerprints = parameters.fingerprints()
        self._frozen = frozen_of(self._fingerprints, model)
        trained = sum(spec.count for spec in parameters.schema)
        self._has_base = parameters.frozen_weights() > FROZEN * trained
        self._own: dict[bool, Job] = {}
        """The node's job, by whether the run has a length."""
        self._doubts: list[Difference] = []
        """The frozen tensors that differ, but that training may yet turn out to change."""
        self._held_back: list[int] = []
        """The samples of a step that waits for the verdict on those."""
        self._early_stops: tuple[str, ...] = ()
        self._is_finished = False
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
            self._own[has_length] = replace(job, frozen=self._frozen)
        return Revision(job=self._own[has_length], learner=self._learner)

    async def admit(self, exchange: Exchange, run: Run, poller: RunPoller) -> None:
        """Compare what ``describe`` has returned, and refuse a node that comes after the end."""
        self._exchange = exchange
        self._run = run
        self._poller = poller
        statement = self._statement
        self._statement = Statement()  # it holds the script's objects
        has_length = run.algorithm.total_samples is not None
        self._is_finished = has_length and (
            poller.ending.is_due or await exchange.mailbox.get(layout.END) is not None
        )
        await self._compare(self._own[has_length], statement)

        stop = early_stop(poller.next_round - 1, statement.early_stopping, statement.data_name)
        self.has_stopped_early = stop in self._early_stops and not self._is_finished
        latest = poller.commit_log.latest
        ended_at = (run.manifest.created_at if latest is None else latest.closed_at) or 0.0
        is_run_again = hasattr(sys, "ps1") and exchange.run_id in _joined  # a notebook's cell
        is_late = started_at() < ended_at and not is_run_again
        is_over = self._is_finished or self.has_stopped_early
        if is_over and not (self._intent.is_restart or is_late):
            raise self._too_late()
        _joined.add(exchange.run_id)

    async def compare_more(self, own: Job, statement: Statement) -> None:
        """After ``admit``, compare a part of the job that the script has passed only now."""
        try:
            await self._compare(own, statement)
        except RunConfigMismatch:
            is_only_data = own == Job(data=own.data)
            if not (is_only_data and await has_several_data_sets(self._exchange.mailbox)):
                raise

    async def _compare(self, own: Job, statement: Statement) -> None:
        """Compare ``own`` with the description. Store what it adds to that, or changes."""
        if own == Job():
            return
        mailbox = self._exchange.mailbox
        log = JobLog(mailbox, self._exchange.run_id)
        await self._refuse_undone_changes(own, statement.in_use, log)
        while True:
            stored = await log.newest()
            known = [stored] if stored else await upgrade.descriptions(mailbox, self._run.manifest)
            described = min(known, key=lambda each: len(differences(own, each.job)))
            found = differences(own, described.job)
            if not (self._is_finished and self._exchange.run_id in _joined):
                found = [each for each in found if each.name not in SEEDS]
            named = [each for each in found if each.is_among(self._intent.changes)]
            stated = [each for each in found if each in named or any(map(each.repeats, named))]
            if found and await self._is_unused():
                stated = [each for each in found if each in stated or each.part in _REPLACED]
            if self._is_finished:  # it is too late to change how the model is trained
                stated = [each for each in stated if each.part == "frozen"]
            if refused := self._certain([each for each in found if each not in stated], own):
                raise self._other_job(refused, statement.hint)
            job = _revised(described.job, own, stated, is_first=stored is None)
            self._early_stops = () if stated else described.early_stops
            if self._is_finished or (stored and job == stored.job):
                return
            changes = [
                f"{each.name} from {each.theirs} to {each.own}" for each in _distinct(stated)
            ]
            revision = Revision(
                job=job,
                learner=self._learner,
                round=self._poller.next_round,
                at=time.time(),
                changes=tuple(changes),
                early_stops=self._early_stops,
            )
            if await log.append(revision):
                break
        if changes:
            inform(f"this node has changed the run's job: {', '.join(changes)}")

    async def _refuse_undone_changes(self, own: Job, in_use: Settings, log: JobLog) -> None:
        """Raise if the node states a change, but would train with a value that the job had."""
        for name, value in in_use.items():
            change = Difference("settings", name, own.settings.get(name, value), value)
            if change.own == value or not change.is_among(self._intent.changes):
                continue
            revisions = [await log.read(key) for key in await log.keys()]
            if any(each and each.job.settings.get(name) == value for each in revisions):
                raise RunConfigMismatch(
                    f"this node changes {name} to {change.own}, but its optimizer has the former "
                    f"value {value}, since load_state_dict restores that from a checkpoint. Start "
                    "the node without loading the optimizer and the scheduler"
                )

    async def _is_unused(self) -> bool:
        """Whether the job was only attempted: the run has no commit, and no other node."""
        if self._poller.next_round:
            return False
        beats = map(layout.parse_beat_key, await self._exchange.mailbox.list(layout.LEASES))
        return all(beat[0] == self._learner for beat in beats if beat)

    # Frozen tensors

    def _certain(self, found: list[Difference], own: Job) -> list[Difference]:
        """Put off the verdict on frozen tensors, unless they are another base model's."""
        frozen = [each for each in found if each.part == "frozen"]
        if not own.frozen or (self._has_base and len(frozen) > len(own.frozen) / 2):
            return found
        self._doubts = frozen
        return [each for each in found if each.part != "frozen"]

    def after_loading(self, trained: Container[str]) -> None:
        """Accept the frozen tensors that the run's training has changed: the node has the run's."""
        doubts = [each for each in self._doubts if each.name.removeprefix("frozen.") not in trained]
        self._doubts = doubts
        if doubts and (self._is_finished or self.has_stopped_early):
            raise self._other_job(doubts, "")
        # These may be a cache, a fixed noise for pictures, or the rows of added tokens.
        others = differing(self._fingerprints, dict(self._run.manifest.untrained))
        doubted = {each.name.removeprefix("frozen.") for each in doubts}
        if names := [name for name in others if name not in trained and name not in doubted]:
            inform(
                f"this node keeps its own values of {shown_names(names)}, which are not those of "
                "the run's creator. If the model's output depends on them, seed them"
            )

    def guarded(self, step: Callable[[int], None], *, may_lag: bool) -> Callable[[int], None]:
        """Let ``step`` refuse the node for frozen tensors that differ, unless it trains them.

        A script may update a teacher only after its step is counted. So a node that ``may_lag``
        holds its first step back until the second. Several ranks must count each step together.
        """

        def checked_step(samples: int) -> None:
            is_first = may_lag and not self._held_back
            self._held_back.append(samples)
            self.count_held_back(step, may_wait=is_first)

        return checked_step if self._doubts else step

    def count_held_back(self, step: Callable[[int], None], *, may_wait: bool = False) -> None:
        """Pass on the steps that ``guarded`` holds, unless frozen tensors still differ."""
        if self._doubts and self._held_back:
            self._drop_changed()
            if self._doubts and not may_wait:
                raise self._other_job(self._doubts, "")
        while self._held_back and not self._doubts:
            step(self._held_back.pop(0))

    def _drop_changed(self) -> None:
        unchanged = {
            f"frozen.{name}"
            for name, hashes in frozen_of(self._parameters.fingerprints()).items()
            if hashes[1:] == self._frozen.get(name, ())[1:]
        }
        self._doubts = [each for each in self._doubts if each.name in unchanged]

    # Messages

    def _other_job(self, found: list[Difference], hint: str) -> RunConfigMismatch:
        found = _distinct(found)
        lines = [f"{self._where} belongs to another job:"]
        lines += [f"  {one_line(str(each))}" for each in found[:MOST_SHOWN]]
        if len(found) > MOST_SHOWN:
            lines.append(f"  ... and {len(found) - MOST_SHOWN} more")
        lines.append("For a new job, use a new address.")
        parts = {each.part for each in found}
        if self._is_finished or "length" in parts:
            lines.append(self._fork_advice())
        if "data" in parts:
            advice = (
                "If the data should be the same, seed its split, and sort its files and labels. If "
                'this node has other data on purpose, give that a name: deal="name". Nodes that '
                "pass the same name share their data."
            )
            lines.append(as_user_writes(advice))
        if "frozen" in parts:
            lines.append(
                "Load the same frozen weights on every node, or create them with one seed."
            )
        open_parts = {"frozen"} if self._is_finished else {"frozen", "settings"}
        names = [each.short_name for each in found if each.part in open_parts]
        if names and parts - {"data"} <= open_parts:
            argument = changes_as_user_writes(dict.fromkeys(names))
            lines.append(f"To change the run's job on purpose, pass {argument}.")
        if hint and any(SCALED.search(each.name) for each in found) and "data" not in parts:
            lines.append(hint)
        return RunConfigMismatch("\n".join(lines))

    def _too_late(self) -> RunConfigMismatch:
        is_finished = self._is_finished
        state = "is finished" if is_finished else "has stopped early"
        restart = as_user_writes("restart=True")
        go_on = as_user_writes("To train on, raise the patience, or pass resume=False.")
        return RunConfigMismatch(
            f"{self._where} {state}, so this script would train nothing, and get the old model.\n"
            "For a new or edited job, use a new address.\n"
            f"To get the run's model: gradientmail export {self._argument} model.safetensors\n"
            f"{self._fork_advice() if is_finished else go_on}\n"
            f"If this is a restart of the same job, pass {restart}. It then loads the final model."
        )

    def _fork_advice(self) -> str:
        total = self._run.algorithm.total_samples
        command = f"gradientmail fork {self._argument} <a new address>"
        advice = f"To start a new job from the run's model, make a fork: {command} --new-job"
        if total:
            advice += (
                f"\nTo lengthen the run's job of {total} samples: {command} --set total_samples=N"
            )
        return advice


def _distinct(found: Iterable[Difference]) -> list[Difference]:
    kept: list[Difference] = []
    for difference in found:
        if not any(map(difference.repeats, kept)):
            kept.append(difference)
    return kept


def _revised(run: Job, own: Job, stated: list[Difference], *, is_first: bool) -> Job:
    """Return the description with the parts that only ``own`` has, and its ``stated`` changes.

    Settings are taken whole, since they suit one batching. A frozen tensor that may differ is no
    longer compared.
    """
    parts = {each.part for each in stated}
    is_changed = not parts.isdisjoint(_REPLACED)
    base = own if own.settings and (is_first or is_changed or not run.settings) else run
    if base is own and not (own.epochs or own.steps):  # a node that leaves the length to the run
        base = replace(own, epochs=run.epochs, steps=run.steps * (own.batching == run.batching))
    released = {each.name for each in stated}
    # Without a description, ``run`` has all tensors of the manifest, and not only the constants.
    names = own.frozen.keys() & run.frozen if is_first and own.frozen else run.frozen.keys()
    frozen = {name: run.frozen[name] for name in sorted(names) if f"frozen.{name}" not in released}
    data = run.data | own.data if "data" in parts else own.data | run.data
    return replace(base, data=data, frozen=frozen)
