"""Gives a Lightning trainer per-node checkpoint folders, and resumes from the latest one."""

import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from copy import deepcopy
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from gradientmail.features.admission.jobs import Job
from gradientmail.integrations.common.node_folders import NodeFolders, inner_name
from gradientmail.integrations.common.options import CallbackOptions
from gradientmail.integrations.common.origin import CheckpointOrigin
from gradientmail.integrations.common.partial_restore import (
    COMPLETED,
    NOT_ON_ALL_RANKS,
    SHARDED,
    map_safely,
    read_safely,
)
from gradientmail.integrations.common.trainer_session import (
    TrainerPlan,
    TrainerSession,
    has_ended_stage,
)
from gradientmail.integrations.common.wrapping import Method, wrap
from gradientmail.integrations.lightning_trainer import internals
from gradientmail.integrations.lightning_trainer.restorer import (
    Checkpoint,
    LightningRestorer,
    callback_settings,
)
from gradientmail.upgrade import checkpoints as upgrade

ORIGIN = "gradientmail"
"""The entry of a checkpoint that holds its ``CheckpointOrigin``."""
RATES = ("lr", "initial_lr")


class LightningCheckpoints:
    """Manages the checkpoints of one Lightning ``fit`` call: their folders, resuming and metadata.

    All ranks call its methods, in the order in which they are defined.
    """

    def __init__(self, trainer: Any, module: Any, arguments: CallbackOptions) -> None:
        """Call it in ``setup``: a ``ModelCheckpoint`` restores state only for its own folder."""
        self._trainer = trainer
        self._arguments = arguments
        self._folders = NodeFolders(arguments, self._ask)
        self._undo = ExitStack()
        self._undo.callback(self._folders.release)
        self._roots: list[tuple[Any, Path]] = []
        """Each ``ModelCheckpoint`` that saves to a local folder, and the folder that it names."""
        self._own: list[Path] = []
        """The folders that the node has claimed."""
        self._callback_settings = callback_settings(trainer)
        self._resuming: LightningRestorer | None = None
        self._origin: Callable[[], CheckpointOrigin] | None = None
        """Returns the metadata for a checkpoint that is saved now."""
        self._requested: Checkpoint = {}
        """The script's checkpoint. Lightning loads its optimizers after ``on_fit_start``."""
        self._is_automatic = False
        """Whether the script leaves resuming to the callback."""
        self._source: Path | None = None
        """The file from which the callback has resumed."""
        self._resumed: CheckpointOrigin | None = None
        self._has_counters = False
        """Whether the trainer's loop counters were restored from a checkpoint."""
        self._fresh: list[tuple[Any, dict[str, Any], list[dict[str, Any]]]] = []
        """Each scheduler, with its state and its optimizer's rates before any checkpoint."""
        self.job: Job | None = None
        for saver in internals.savers(trainer):
            self._find_folder(saver, module)

    def _find_folder(self, saver: Any, module: Any) -> None:
        has_versions = saver.dirpath is None and bool(self._trainer.loggers)
        saver.setup(self._trainer, module, "fit")  # it decides on its folder only there
        if "://" in str(saver.dirpath):
            return
        root = Path(saver.dirpath).absolute()
        self._roots.append((saver, root))
        earlier = sorted(root.parent.parent.glob(f"*/{root.name}")) if has_versions else []
        folder = self._folders.claim_before_joining(root, earlier)
        if folder is not None:
            saver.dirpath = str(folder)
            self._own.append(folder)

    def see_loaded(self, checkpoint: dict[str, Any]) -> None:
        """Note a checkpoint that is being loaded. If it would end ``fit``, drop its counters.

        The node must still join: the run may need more steps, and otherwise it has the result.
        """
        if self._resuming is None:
            self._requested = checkpoint
        elif self._trainer.ckpt_path and self._trainer.strategy.restore_checkpoint_after_setup:
            self._is_automatic = False  # only now does such a strategy show the script's choice
            self._source = None
        self._resumed = CheckpointOrigin.read(checkpoint.get(ORIGIN))
        if self._is_of_this_run(self._resumed) and internals.is_at_limit(self._trainer, checkpoint):
            del checkpoint["loops"]
        self._has_counters = "loops" in checkpoint

    def resume(self, model: Any) -> None:
        """In ``on_fit_start``, load the node's latest checkpoint unless the script chose one.

        It also replaces another node's checkpoint that the script merely found in a shared folder.
        """
        trainer = self._trainer
        resuming = LightningRestorer(trainer, model, self._callback_settings)
        self._resuming = resuming
        self.job = resuming.job
        for config in trainer.lr_scheduler_configs:
            groups = config.scheduler.optimizer.param_groups
            rates = [
                {key: deepcopy(group[key]) for key in RATES if key in group} for group in groups
            ]
            self._fresh.append((config.scheduler, config.scheduler.state_dict(), rates))
        has_choice = trainer.ckpt_path is not None and not self._has_that_of_another_node()
        self._is_automatic = self._arguments.resume and not has_choice and trainer.global_step == 0
        notes = self._ask(partial(self._read_notes, resuming))
        noted = CheckpointOrigin.read(notes.get(ORIGIN))
        if has_ended_stage(model) or (noted is not None and noted.is_completed):
            resuming.skip("the newest checkpoint", COMPLETED)
        elif self._arguments.resume:
            if self._is_automatic:
                self._resume_newest(resuming, notes)
            self._restore_weight_savers(resuming, notes)
        if self._resumed is not None:
            resuming.tensors.inherit(self._resumed.trained)
        self._requested = dict[str, Any]()

    def _read_notes(self, resuming: LightningRestorer) -> Checkpoint:
        for path in filter(Path.exists, map(self._folders.notes_in, self._own)):
            try:
                return upgrade.lightning_notes(read_safely(path), ORIGIN)
            except Exception as error:  # a damaged file may raise anything
                resuming.skip(path.name, error)
        return {}

    def _resume_newest(self, resuming: LightningRestorer, notes: Checkpoint) -> None:
        """Restore the latest full checkpoint, and then any newer state from the notes."""
        paths = self._ask(self._newest_first)
        if not paths:
            resuming.skip("optimizer", "no checkpoint of this node")
        for path in paths:
            checkpoint = self._read(resuming, path)
            origin = CheckpointOrigin.read(checkpoint.get(ORIGIN))
            if origin is not None and self._is_of_this_run(origin):
                self._requested.pop("loops", None)
                self._requested.update(optimizer_states=[], lr_schedulers=[])
                resuming.restore(checkpoint, origin, is_dealt=bool(self._arguments.deal))
                self._has_counters = resuming.has_counters
                self._resumed = origin
                self._source = path
                break
            if checkpoint:
                resuming.skip(path.name, "it has only weights, or is of another run")
        noted = CheckpointOrigin.read(notes.get(ORIGIN))
        if noted is None or not paths:
            return
        for saver, _ in self._roots if self._source else ():
            if not saver.save_weights_only:  # a kill may come between a checkpoint and the notes
                notes["callbacks"].pop(saver.state_key, None)
        resuming.restore_noted_callbacks(notes, noted)
        if any(config.reduce_on_plateau for config in self._trainer.lr_scheduler_configs):
            resuming.restore_schedulers(notes, noted)
        self._source = self._source or self._folders.notes_in(self._own[0])

    def _restore_weight_savers(self, resuming: LightningRestorer, notes: Checkpoint) -> None:
        """Restore the best scores of weights-only savers, so they keep their best files."""
        for saver, _ in self._roots:
            state = notes.get("callbacks", {}).get(saver.state_key)
            if state and saver.save_weights_only:
                resuming.attempt(type(saver).__name__, partial(saver.load_state_dict, state))

    def _has_that_of_another_node(self) -> bool:
        origin = self._resumed
        if origin is None or not self._own:
            return False
        return self._is_of_this_run(origin) and origin.folder not in map(inner_name, self._own)

    def _newest_first(self) -> list[Path]:
        suffixes = {saver.FILE_EXTENSION for saver, _ in self._roots}
        times = {
            path: path.stat().st_mtime
            for folder in self._own
            for path in folder.iterdir()
            if path.suffix in suffixes
            and not path.is_symlink()
            and path.stat().st_mtime >= self._folders.claimed_at(folder)
        }
        return sorted(times, key=times.__getitem__, reverse=True)

    def _read(self, resuming: LightningRestorer, path: Path) -> Checkpoint:
        """Return an empty dict unless all ranks can read the file."""
        checkpoint: Checkpoint = {}
        reason: str | Exception = NOT_ON_ALL_RANKS
        try:
            checkpoint = dict(map_safely(path))
        except Exception as error:  # a damaged file may raise anything
            reason = SHARDED if path.is_dir() else error
        if self._trainer.strategy.reduce_boolean_decision(bool(checkpoint), all=True):
            return checkpoint
        resuming.skip(path.name, reason)
        return {}

    def has_stale_state(self, trainer_session: TrainerSession, state: dict[str, Any]) -> bool:
        """Whether later steps have superseded the session's ``state`` in the chosen checkpoint.

        The rounds that were in flight when it was saved hold only earlier steps. The run still
        needs the rest, because the trainer's restored counters include them.
        """
        if self._source is None or trainer_session.is_current(self._resumed):
            return False
        return trainer_session.joined_at not in self._ask(lambda: state.get("in_flight", ()))

    def begin_saving(self, trainer_session: TrainerSession, plan: TrainerPlan) -> None:
        """After joining a run with a length, adapt the trainer to ``plan`` and set up saving."""
        trainer = self._trainer
        if (resuming := self._resuming) is None:  # the callback was added during ``fit``
            return
        is_restart = self._source is not None or (
            self._is_automatic and trainer_session.joined_at >= 0
        )
        if is_restart and trainer.is_global_zero:
            resuming.report(self._source)
        origin = CheckpointOrigin(
            run=self._folders.run_of(trainer_session),
            folder="",
            ranks=trainer.world_size,
            step_samples=plan.batch_size * plan.accumulation * trainer.world_size,
            planned_steps=plan.steps,
            settings=resuming.settings,
        )
        self._origin = lambda: replace(
            trainer_session.stamped(origin),
            folder=inner_name(self._own[0]) if self._own else "",
        )
        for saver, root in self._roots:
            wrap(saver, "format_checkpoint_name", partial(self._claim, saver, root), self._undo)
        wrap(trainer, "save_checkpoint", self._save_with_notes, self._undo)
        self.keep_result(trainer_session)
        if (resumed := self._resumed) is None:
            return
        has_other_steps = resumed.step_samples != origin.step_samples
        if has_other_steps and self._has_counters:
            internals.forget_batches(trainer)
        if has_other_steps or resumed.planned_steps != plan.steps or not self._has_counters:
            self._rewind_schedules(trainer_session, plan)

    def keep_result(self, trainer_session: TrainerSession) -> None:
        """If the job is finished and the node has a checkpoint of its result, save no other."""
        resumed = self._resumed
        if resumed is None:
            # An existing checkpoint without our metadata may be the run's best, so keep it.
            if trainer_session.is_finished and self._ask(self._has_files):
                self._save_nothing()
        elif self._is_of_this_run(resumed) and trainer_session.is_result(resumed):
            self._save_nothing()

    def _claim(self, saver: Any, root: Path, method: Method, *args: Any, **kwargs: Any) -> Any:
        """Claim the saver's folder just before it chooses the path of a checkpoint."""
        folder = self._folders.claim(root)
        if Path(saver.dirpath).absolute() == root:
            saver.dirpath = str(folder)
        if folder not in self._own:
            self._own.append(folder)
        return method(*args, **kwargs)

    def _save_with_notes(self, method: Method, *args: Any, **kwargs: Any) -> None:
        method(*args, **kwargs)
        self.write_notes()

    def write_notes(self) -> None:
        """Update the notes in the node's folders. Not a collective call."""
        if not (self._origin and self._resuming and self._trainer.is_global_zero):
            return
        for folder in set(self._own):
            path = self._folders.notes_in(folder)
            unfinished = path.with_suffix(".tmp")
            with suppress(Exception):  # a scheduler may not pickle, or the folder may be gone
                torch.save(self._resuming.notes() | {ORIGIN: asdict(self._origin())}, unfinished)
                # Some scripts take the newest file in the folder for their checkpoint.
                claimed_at = self._folders.claimed_at(folder)
                os.utime(unfinished, (claimed_at, claimed_at))
                unfinished.replace(path)

    def _has_files(self) -> bool:
        savers = (saver for saver, _ in self._roots)
        return any(any(Path(saver.dirpath).glob(f"*{saver.FILE_EXTENSION}")) for saver in savers)

    def _rewind_schedules(self, trainer_session: TrainerSession, plan: TrainerPlan) -> None:
        """Reset schedulers that were saved under another plan. They then catch up with the run."""
        session = trainer_session.session
        is_automatic = self._trainer.lightning_module.automatic_optimization
        if not (session and session.job.has_end(plan.steps) and is_automatic):
            return
        configs = self._trainer.lr_scheduler_configs
        by_steps = [config.scheduler for config in configs if not config.reduce_on_plateau]
        for scheduler, state, rates in self._fresh:
            if scheduler in by_steps:
                scheduler.load_state_dict(state)
                for group, fresh in zip(scheduler.optimizer.param_groups, rates, strict=False):
                    group.update(fresh)

    def _save_nothing(self) -> None:
        for saver in internals.savers(self._trainer):
            self._undo.callback(setattr, saver, "save_top_k", saver.save_top_k)
            self._undo.callback(setattr, saver, "save_last", saver.save_last)
            saver.save_top_k = 0
            saver.save_last = False

    def note_origin(self, checkpoint: dict[str, Any]) -> None:
        """Add the origin to a checkpoint that is being saved."""
        if self._origin is not None and self._resuming is not None:
            trained = self._resuming.tensors.trained()
            checkpoint[ORIGIN] = asdict(replace(self._origin(), trained=trained))

    def close(self) -> None:
        """End the ``fit``. The savers keep the node's folders, since their best files are there."""
        self._undo.close()

    def _is_of_this_run(self, origin: CheckpointOrigin | None) -> bool:
        return origin is not None and origin.run == self._folders.run

    def _ask(self, question: Callable[[], Any]) -> Any:
        answer = question() if self._trainer.is_global_zero else None
        return self._trainer.strategy.broadcast(answer)
