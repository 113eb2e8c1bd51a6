"""Chooses the checkpoint that a transformers ``Trainer`` resumes from, and marks new ones.

When the trainer resumes by itself, it shortens its loop by the checkpoint's steps. That is wrong if
the batch size has changed, and it is decided before any callback runs. So the callback loads such a
checkpoint itself, into a trainer that starts at its first epoch, and the run decides what is left.
"""

import json
from contextlib import ExitStack
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from accelerate.utils import gather_object
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import get_last_checkpoint

from gradientmail.events import Callback, CheckpointCaution
from gradientmail.integrations.common.node_folders import NodeFolders, inner_name
from gradientmail.integrations.common.options import CallbackOptions
from gradientmail.integrations.common.origin import CheckpointOrigin
from gradientmail.integrations.common.partial_restore import (
    COMPLETED,
    NOT_ON_ALL_RANKS,
    intact,
    map_safely,
)
from gradientmail.integrations.common.trainer_session import (
    TrainerSession,
    has_ended_stage,
    was_trained,
)
from gradientmail.integrations.transformers import internals
from gradientmail.integrations.transformers.restorer import TransformersRestorer
from gradientmail.integrations.transformers.saved import (
    BEST,
    ORIGIN_FILE,
    STATE_FILE,
    Saved,
    ask,
    newest_in,
    saved_in,
)


def checkpoint_to_load_manually(
    trainer: Any, arguments: CallbackOptions, choice: str | Path | bool | None
) -> Saved | None:
    """Return the requested checkpoint if the trainer would plan too few steps from it."""
    if choice is True and Path(trainer.args.output_dir).is_dir():
        choice = get_last_checkpoint(trainer.args.output_dir)
    if not isinstance(choice, str | Path):
        return None
    saved = ask(partial(saved_in, Path(choice)))
    if saved is None or not ask(partial(arguments.may_continue, saved.origin.run)):
        return None
    has_other_steps = saved.origin.step_samples != _step_samples(trainer.args)
    return saved if has_other_steps or saved.step >= saved.origin.planned_steps else None


def exchanged_model(trainer: Any) -> Any:
    """Return the model that the session gets."""
    return trainer.model_wrapped if trainer.is_deepspeed_enabled else trainer.model


class TransformersCheckpoints:
    """Manages the checkpoints of one ``Trainer.train`` call: their folder, resuming and metadata.

    All ranks make the same calls.
    """

    def __init__(
        self,
        trainer: Any,
        arguments: CallbackOptions,
        undo: ExitStack,
        loaded: Path | None,
        requested: Saved | None,
    ) -> None:
        """Resume before joining, unless the trainer has ``loaded`` a checkpoint.

        The callback loads the one that the script has ``requested``. If there is none, or the
        script has merely found another node's in a shared folder, it loads this node's newest.
        """
        self._trainer = trainer
        self._root = Path(trainer.args.output_dir)
        self._folders = NodeFolders(arguments, ask)
        self._undo = undo
        undo.callback(self._folders.release)
        self._saves = trainer.args.save_strategy != "no"
        self._folder = self._folders.claim_before_joining(self._root) if self._saves else None
        self._origin: CheckpointOrigin | None = None
        self._path = loaded
        self._resumed = None if loaded is None else self._of_this_run(loaded)
        self.is_loaded_here = False
        """Whether the callback, rather than the trainer, loaded the checkpoint."""
        model = exchanged_model(trainer)
        self.is_later_stage = has_ended_stage(model)
        self._resuming = TransformersRestorer(
            trainer, is_fresh=loaded is None and not was_trained(model)
        )
        self.job = self._resuming.job

        self._has_choice = bool(loaded or requested)
        is_wanted = not self._has_choice or self._is_of_another_node(requested or self._resumed)
        self._is_automatic = (
            is_wanted and arguments.resume and internals.can_resume(trainer, arguments.emit)
        )
        if saved := (self._own_newest() if self._is_automatic else None) or requested:
            self._load(saved, is_requested=self._has_choice)
        if self._resumed is not None:
            self._resuming.tensors.inherit(self._resumed.origin.trained)
        if self._is_of_another_node(self._resumed):  # it may delete its best checkpoint any time
            vars(trainer.state).update(dict.fromkeys(BEST))

    def _own_newest(self) -> Saved | None:
        folder = self._folder
        saved = ask(partial(newest_in, folder, self._folders.is_run)) if folder else None
        if not saved:
            self._resuming.skip(str(self._folder or self._root), "no checkpoint of this node")
            return None
        self.is_later_stage |= saved.origin.is_completed
        if self.is_later_stage:
            self._resuming.skip(str(saved.path), COMPLETED)
            return None
        return saved

    def _load(self, saved: Saved, *, is_requested: bool) -> None:
        if not all(gather_object([saved.path.is_dir()])):
            self._resuming.skip(str(saved.path), NOT_ON_ALL_RANKS)
            return
        self._resuming.restore(saved, is_requested=is_requested)
        self.is_loaded_here = True
        self._path = saved.path
        self._resumed = saved

    def begin(self, trainer_session: TrainerSession) -> None:
        """After joining, restore the session's state, and say what was resumed."""
        trainer = self._trainer
        has_newer_state = trainer_session.restore_interrupted(has_choice=self._has_choice)
        if self._path is not None and not has_newer_state:
            self._restore_session(trainer_session, self._path)
        if trainer_session.position is None:
            return
        is_restart = self.is_loaded_here or (self._is_automatic and trainer_session.joined_at >= 0)
        if is_restart and trainer.is_world_process_zero():
            self._resuming.report(self._path)
        if self._saves:
            self._origin = CheckpointOrigin(
                run=self._folders.run_of(trainer_session),
                folder="",
                ranks=trainer.args.world_size,
                step_samples=_step_samples(trainer.args),
                planned_steps=int(trainer.state.max_steps),
                settings=self._resuming.settings,
            )
        if self._folder is not None:
            self._claim_folder()

    def _claim_folder(self) -> None:
        args = self._trainer.args
        self._folder = self._folders.claim(self._root)
        if self._folder not in (self._root, Path(args.output_dir)):
            self._undo.callback(setattr, args, "output_dir", args.output_dir)
            args.output_dir = str(self._folder)

    def _restore_session(self, trainer_session: TrainerSession, path: Path) -> None:
        origin = None if self._resumed is None else self._resumed.origin
        if self.is_loaded_here and not trainer_session.is_current(origin):
            return  # newer commits have replaced its steps
        is_first = self._trainer.is_world_process_zero()
        state = _session_state(path / STATE_FILE, trainer_session.emit) if is_first else None
        if ask(lambda: state is not None):
            state = dict(state or {})
            if self.is_loaded_here:  # unsharded data restarts, so give it a different order
                state.pop("seed", None)
            trainer_session.restore(state)

    def has_result(self, trainer_session: TrainerSession) -> bool:
        """Whether the run is finished, so a new checkpoint would be redundant or evict one.

        A checkpoint without our metadata may be the run's best, and the trainer would delete it.
        """
        if self._resumed is not None:
            return trainer_session.is_result(self._resumed.origin)
        folder = self._folder or self._root
        return trainer_session.is_finished and ask(lambda: any(folder.glob("checkpoint-*")))

    def before_saving(self, trainer_session: TrainerSession) -> None:
        """Write the callback's files first, so that a complete checkpoint has them."""
        trainer = self._trainer
        if self._origin is not None:
            self._claim_folder()
        state = None if trainer.args.save_only_model else trainer_session.state()
        if not trainer.is_world_process_zero():
            return
        path = Path(trainer.args.output_dir, f"checkpoint-{trainer.state.global_step}")
        for name in (TRAINER_STATE_NAME, STATE_FILE, ORIGIN_FILE):
            (path / name).unlink(missing_ok=True)  # an earlier training may have used the folder
        path.mkdir(parents=True, exist_ok=True)
        if state:
            unfinished = (path / STATE_FILE).with_suffix(".tmp")
            torch.save(state, unfinished)
            unfinished.replace(path / STATE_FILE)
        if self._origin is not None:
            trained = self._resuming.tensors.trained()
            origin = replace(self._origin, folder=inner_name(path.parent), trained=trained)
            _write_origin(path, trainer_session.stamped(origin))

    def mark_if_completed(self, trainer_session: TrainerSession) -> None:
        """Mark the latest checkpoint as completed, so that the next stage does not resume it."""
        is_writer = trainer_session.is_completed and self._trainer.is_world_process_zero()
        if is_writer and self._folder and (saved := newest_in(self._folder, self._folders.is_run)):
            _write_origin(saved.path, replace(saved.origin, is_completed=True))

    def _of_this_run(self, path: Path) -> Saved | None:
        saved = ask(partial(saved_in, path))
        return saved if saved is not None and saved.origin.run == self._folders.run else None

    def _is_of_another_node(self, saved: Saved | None) -> bool:
        if saved is None or self._folder is None:
            return False
        return saved.origin.folder != inner_name(self._folder)


def _step_samples(args: Any) -> int:
    return int(args.train_batch_size * args.gradient_accumulation_steps * args.world_size)


def _write_origin(checkpoint: Path, origin: CheckpointOrigin) -> None:
    (checkpoint / ORIGIN_FILE).write_text(json.dumps(asdict(origin)))


def _session_state(path: Path, emit: Callback) -> dict[str, Any] | None:
    try:
        return intact(map_safely(path))
    except FileNotFoundError:
        return None
    except Exception as error:  # a damaged file may raise anything; only uncommitted steps are lost
        detail = f"{path} cannot be read ({error})"
        advice = "Training continues from the run's weights"
        emit(CheckpointCaution(subject="session state", detail=detail, advice=advice))
        return None
