"""Gives a Lightning trainer the node's folders, and resumes it from its newest checkpoint."""

from collections.abc import Callable
from contextlib import ExitStack
from copy import deepcopy
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import torch

from gradientmail.events.reporting import logger
from gradientmail.integrations.common.length import has_end
from gradientmail.integrations.common.membership import Membership, Plan
from gradientmail.integrations.common.node_folders import NodeFolders, inner_name
from gradientmail.integrations.common.origin import Origin, optimizer_digest, state_digest
from gradientmail.integrations.lightning_trainer import internals

ORIGIN = "gradientmail"
"""The entry of a checkpoint that holds its ``Origin``."""
RATES = ("lr", "initial_lr")


class Checkpoints:
    """The checkpoints of one ``fit``. All ranks make the same calls, in the order of this class."""

    def __init__(self, trainer: Any, module: Any, member: Membership) -> None:
        """Call it in ``setup``: a saver takes its best files back only if it has their folder."""
        self._trainer = trainer
        self._member = member
        self._folders = NodeFolders(member, self._ask)
        self._undo = ExitStack()
        self._undo.callback(self._folders.release)
        self._roots: list[tuple[Any, Path]] = []
        """Each ``ModelCheckpoint`` that saves to a local folder, and the folder that it names."""
        self._own: list[Path] = []
        self._origin: Origin | None = None
        self._resumed: Origin | None = None
        self._has_counters = False
        """Whether the trainer's loop goes on from a checkpoint."""
        self._fresh: list[tuple[Any, dict[str, Any], list[dict[str, Any]]]] = []
        """Each scheduler, with its state and its optimizer's rates before any checkpoint."""
        self.job = ""
        """The digest of the optimizers' settings."""
        self._optimizer = ""
        """The digest of the optimizers as the script has made them."""
        self._is_loaded_here = False
        """Whether the callback has chosen the checkpoint, and not the script."""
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
        self._resumed = Origin.read(checkpoint.get(ORIGIN))
        if self._is_of_this_run(self._resumed) and internals.is_at_limit(self._trainer, checkpoint):
            del checkpoint["loops"]
        self._has_counters = "loops" in checkpoint

    def resume(self) -> None:
        """In ``on_fit_start``, load the node's newest checkpoint if the script has chosen none.

        It also replaces another node's, which the script has merely found in a shared folder.
        """
        trainer = self._trainer
        self.job = optimizer_digest(trainer.optimizers)
        self._optimizer = state_digest(trainer.optimizers)
        for config in trainer.lr_scheduler_configs:
            groups = config.scheduler.optimizer.param_groups
            rates = [
                {key: deepcopy(group[key]) for key in RATES if key in group} for group in groups
            ]
            self._fresh.append((config.scheduler, config.scheduler.state_dict(), rates))
        has_choice = trainer.ckpt_path is not None and not self._has_that_of_another_node()
        if self._own and not has_choice and trainer.global_step == 0:
            self._is_loaded_here = any(map(self._load, self._ask(self._newest_first)))
        self._restore_savers()

    def _restore_savers(self) -> None:
        """A file of weights alone lacks the best score, so a saver would overwrite that file."""
        if self._own:
            states = self._ask(partial(_read_states, self._folders.notes_in(self._own[0])))
            for saver, _ in self._roots:
                if saver.save_weights_only and saver.state_key in states:
                    saver.load_state_dict(states[saver.state_key])

    def _note_savers(self) -> None:
        """After each checkpoint, store the state of the savers of weights alone."""
        trainer = self._trainer
        savers = [saver for saver, _ in self._roots if saver.save_weights_only]
        save = trainer.save_checkpoint

        def save_and_note(*args: Any, **kwargs: Any) -> None:
            save(*args, **kwargs)
            if trainer.is_global_zero:
                states = {saver.state_key: saver.state_dict() for saver in savers}
                _write_states(self._folders.notes_in(self._own[0]), states)

        if savers:
            trainer.save_checkpoint = save_and_note
            self._undo.callback(delattr, trainer, "save_checkpoint")

    def _has_that_of_another_node(self) -> bool:
        origin = self._resumed
        if origin is None or not self._own:
            return False
        return self._is_of_this_run(origin) and origin.folder != inner_name(self._own[0])

    def _newest_first(self) -> list[str]:
        suffixes = {saver.FILE_EXTENSION for saver, _ in self._roots}
        times = {
            str(path): path.stat().st_mtime
            for folder in self._own
            for path in folder.iterdir()
            if path.suffix in suffixes
            and not path.is_symlink()
            and path.stat().st_mtime >= self._folders.claimed_at(folder)
        }
        return sorted(times, key=times.__getitem__, reverse=True)

    def _load(self, path: str) -> bool:
        """False if the file is of another run, or has only weights, or cannot be read."""
        try:
            checkpoint = internals.read_checkpoint(self._trainer, path)
        except Exception as error:  # a damaged file may raise anything
            logger.warning("%s cannot be read (%s), so this node does not resume it", path, error)
            return False
        origin = Origin.read(checkpoint.get(ORIGIN))
        if origin is None or not self._is_of_this_run(origin):
            return False
        if origin.optimizer != self._optimizer:
            checkpoint.update(optimizer_states=[], lr_schedulers=[])
        if checkpoint["global_step"] >= origin.planned_steps:  # that ``fit`` has ended
            checkpoint.pop("loops", None)
        checkpoint["callbacks"].pop("Timer", None)  # ``max_time`` holds for each start
        for stopper in self._trainer.early_stopping_callbacks:  # the script may have raised it
            checkpoint["callbacks"].get(stopper.state_key, {})["patience"] = stopper.patience
        internals.restore_from(self._trainer, checkpoint)
        return True

    def has_stale_state(self) -> bool:
        """After joining, whether commits have replaced the steps of the callback's own choice."""
        return self._is_loaded_here and not self._member.is_current(self._resumed)

    def begin_saving(self, plan: Plan) -> None:
        """After joining a run with a length, fit the trainer to ``plan`` and to its folders."""
        trainer = self._trainer
        self._own = [self._folders.claim(root) for _, root in self._roots]
        for (saver, _), folder in zip(self._roots, self._own, strict=True):
            saver.dirpath = str(folder)
        self._origin = Origin(
            run=self._folders.run or "",
            folder=inner_name(self._own[0]) if self._own else "",
            optimizer=self._optimizer,
            ranks=trainer.world_size,
            step_samples=plan.batch_size * plan.accumulation * trainer.world_size,
            planned_steps=plan.steps,
        )
        self._note_savers()
        resumed = self._resumed
        if resumed is None:
            # A file that names no origin may be the run's best.
            if self._member.is_finished and self._ask(self._has_files):
                self._save_nothing()
            return
        has_other_steps = resumed.step_samples != self._origin.step_samples
        if has_other_steps and self._has_counters:
            internals.forget_batches(trainer)
        if has_other_steps or resumed.planned_steps != plan.steps or not self._has_counters:
            self._rewind_schedules(plan)
        if self._is_of_this_run(resumed) and self._member.is_result(resumed):
            self._save_nothing()

    def _has_files(self) -> bool:
        pairs = zip(self._roots, self._own, strict=True)
        return any(any(folder.glob(f"*{saver.FILE_EXTENSION}")) for (saver, _), folder in pairs)

    def _rewind_schedules(self, plan: Plan) -> None:
        """The saved ones count other steps. The script's own will catch up with the run."""
        session = self._member.session
        is_automatic = self._trainer.lightning_module.automatic_optimization
        if not (session and has_end(session, plan.steps) and is_automatic):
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
        if self._origin is not None:
            checkpoint[ORIGIN] = asdict(self._member.stamped(self._origin))

    def close(self) -> None:
        """End the ``fit``. The savers keep the node's folders, since their best files are there."""
        self._undo.close()

    def _is_of_this_run(self, origin: Origin | None) -> bool:
        return origin is not None and origin.run == self._folders.run

    def _ask(self, question: Callable[[], Any]) -> Any:
        answer = question() if self._trainer.is_global_zero else None
        return self._trainer.strategy.broadcast(answer)


def _read_states(path: Path) -> dict[str, Any]:
    return torch.load(path, map_location="cpu", weights_only=True) if path.exists() else {}


def _write_states(path: Path, states: dict[str, Any]) -> None:
    unfinished = path.with_suffix(".tmp")
    torch.save(states, unfinished)
    unfinished.replace(path)
