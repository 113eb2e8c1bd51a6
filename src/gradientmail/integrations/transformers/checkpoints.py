"""Finds and loads a node's checkpoints for the ``Trainer`` of transformers.

The trainer's own way to resume cuts its loop short by the checkpoint's steps. That is wrong if the
batch has changed, and it must be chosen before any callback runs. So the callback loads such a
checkpoint itself, into a trainer that begins at its first epoch, and the run decides what is left.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch
from accelerate.utils import broadcast_object_list, gather_object
from transformers.integrations.deepspeed import deepspeed_load_checkpoint
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import get_last_checkpoint

from gradientmail.data.contents import digest
from gradientmail.events.reporting import logger
from gradientmail.integrations.common.membership import Membership
from gradientmail.integrations.common.node_folders import NodeFolders, inner_name
from gradientmail.integrations.common.origin import Origin, optimizer_digest, state_digest

STATE_FILE = "gradientmail.pt"
"""The file in a checkpoint's folder that holds the session's state."""
ORIGIN_FILE = "gradientmail.json"
BEST = ("best_metric", "best_global_step", "best_model_checkpoint")
COUNTS = ("global_step", "epoch", "log_history", "total_flos", "num_input_tokens_seen")
"""The fields of ``TrainerState`` that go on from a checkpoint. The others describe the plan."""


@dataclass(frozen=True, slots=True)
class Saved:
    """A complete checkpoint that a node has saved."""

    path: Path
    origin: Origin
    state: dict[str, Any]
    """The fields of its ``TrainerState``."""


def saved_in(path: Path) -> Saved | None:
    """None if the checkpoint notes no origin, or is incomplete. The trainer's state comes last."""
    with suppress(OSError, ValueError):
        origin = Origin.read(json.loads((path / ORIGIN_FILE).read_bytes()))
        if origin is not None:
            return Saved(path, origin, json.loads((path / TRAINER_STATE_NAME).read_bytes()))
    return None


class Checkpoints:
    """The checkpoints of one training. All ranks make the same calls."""

    def __init__(self, trainer: Any, member: Membership) -> None:
        self._trainer = trainer
        self._member = member
        self._root = Path(trainer.args.output_dir)
        self._folders = NodeFolders(member, self._ask)
        self._folder: Path | None = None
        self._origin: Origin | None = None
        self._saves = trainer.args.save_strategy != "no"
        self._resumed: Saved | None = None
        self._optimizer = ""
        """The digest of the optimizer as the script has made it."""
        self.job = ""
        """The digest of the optimizer's and the schedule's settings."""
        self.is_loaded_here = False
        """Whether the callback has loaded a checkpoint, and not the trainer."""

    def misleading(self, choice: str | Path | bool | None) -> Saved | None:
        """The checkpoint of the script's ``choice``, if its steps say nothing of the rest."""
        if choice is True and self._root.is_dir():
            choice = get_last_checkpoint(self._root)
        if not isinstance(choice, str | Path):
            return None
        saved = self._of_this_run(Path(choice))
        if saved is None:
            return None
        has_other_steps = saved.origin.step_samples != self._step_samples()
        is_at_limit = saved.state["global_step"] >= saved.origin.planned_steps
        return saved if has_other_steps or is_at_limit else None

    def resume(self, loaded: Path | None, left_to_us: Saved | None, undo: ExitStack) -> Path | None:
        """Before joining, load what the trainer has not ``loaded``. Return the checkpoint in use.

        That is the script's choice. If it has none, or has merely found another node's checkpoint
        in a shared folder, it is this node's newest one.
        """
        undo.callback(self._folders.release)
        args = self._trainer.args
        schedule = [str(args.lr_scheduler_type), args.warmup_steps, vars(args).get("warmup_ratio")]
        self.job = digest([optimizer_digest([self._trainer.optimizer]), schedule])
        self._optimizer = state_digest([self._trainer.optimizer])
        if self._saves:
            self._folder = self._folders.claim_before_joining(self._root)
        chosen = left_to_us or (None if loaded is None else self._of_this_run(loaded))
        newest = None
        has_choice = loaded is not None or left_to_us is not None
        if self._folder is not None and (not has_choice or self._is_of_another_node(chosen)):
            folder = self._folder
            newest = self._ask(lambda: self._newest_in(folder))
        wanted = newest or left_to_us
        if wanted is not None and all(gather_object([wanted.path.is_dir()])):
            self._load(wanted)
            chosen = wanted
            loaded = wanted.path
        if self._is_of_another_node(chosen):  # that node may delete its best checkpoint any time
            vars(self._trainer.state).update(dict.fromkeys(BEST))
        self._resumed = chosen
        return loaded

    def begin_saving(self, planned_steps: int, undo: ExitStack) -> None:
        """After joining a run with a length, send the checkpoints to the node's folder."""
        args = self._trainer.args
        if not self._saves:
            return
        self._folder = self._folders.claim(self._root)
        if self._folder != self._root:
            undo.callback(setattr, args, "output_dir", args.output_dir)
            args.output_dir = str(self._folder)
        self._origin = Origin(
            run=self._folders.run or "",
            folder=inner_name(self._folder),
            optimizer=self._optimizer,
            ranks=args.world_size,
            step_samples=self._step_samples(),
            planned_steps=planned_steps,
        )

    @property
    def has_result(self) -> bool:
        """Whether the run is finished, and a new checkpoint would add nothing or displace one.

        A checkpoint that names no origin may be the run's best, and the trainer would delete it.
        """
        if self._resumed is not None:
            return self._member.is_result(self._resumed.origin)
        folder = self._folder or self._root
        return self._member.is_finished and self._ask(lambda: any(folder.glob("checkpoint-*")))

    def before_saving(self) -> None:
        """Write the callback's files first, so that a complete checkpoint has them."""
        trainer = self._trainer
        state = None if trainer.args.save_only_model else self._member.state()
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
            origin = self._member.stamped(self._origin)
            (path / ORIGIN_FILE).write_text(json.dumps(asdict(origin)))

    def restore_session(self, path: Path) -> None:
        """After joining, load the session's state from the checkpoint, if it has one."""
        origin = None if self._resumed is None else self._resumed.origin
        if self.is_loaded_here and not self._member.is_current(origin):
            return  # newer commits have replaced its steps
        is_first = self._trainer.is_world_process_zero()
        state = _session_state(path / STATE_FILE) if is_first else None
        if self._ask(lambda: state is not None):
            state = dict(state or {})
            if self.is_loaded_here:  # data that is not dealt begins again, so in another order
                state.pop("seed", None)
            self._member.restore(state)

    def load_best_of_all_nodes(self) -> None:
        """Nodes that share a folder save their model to the same place, so all need the best."""
        trainer = self._trainer
        if self._origin is None or not trainer.args.load_best_model_at_end:
            return
        for best in self._ask(self._better_ones):
            vars(trainer.state).update(best)
            try:
                trainer._load_best_model()  # noqa: SLF001
            except Exception:  # it may raise anything if its node deletes the checkpoint meanwhile
                logger.warning("%s cannot be loaded", best["best_model_checkpoint"])
            else:
                return

    def _better_ones(self) -> list[dict[str, Any]]:
        """The fields ``BEST`` of the nodes that beat this one, best first, and then its own."""
        own = vars(self._trainer.state)
        sign = -1 if self._trainer.args.greater_is_better else 1
        newest = map(self._newest_in, self._folders.of_all_nodes(self._root))
        states = [own, *(saved.state for saved in newest if saved is not None)]
        ranked = sorted(filter(_has_best, states), key=lambda state: sign * state["best_metric"])
        if not ranked or ranked[0] is own:
            return []
        return [{name: state[name] for name in BEST} for state in ranked]

    def _ask(self, question: Callable[[], Any]) -> Any:
        answer = question() if self._trainer.is_world_process_zero() else None
        return broadcast_object_list([answer])[0]

    def _step_samples(self) -> int:
        args = self._trainer.args
        return int(args.train_batch_size * args.gradient_accumulation_steps * args.world_size)

    def _of_this_run(self, path: Path) -> Saved | None:
        saved = self._ask(lambda: saved_in(path))
        return saved if saved is not None and saved.origin.run == self._folders.run else None

    def _is_of_another_node(self, saved: Saved | None) -> bool:
        if saved is None or self._folder is None:
            return False
        return saved.origin.folder != inner_name(self._folder)

    def _newest_in(self, folder: Path) -> Saved | None:
        """Only the first rank calls it, once the run is known."""
        found = (saved for saved in _all_in(folder) if self._folders.is_run(saved.origin.run))
        return max(found, key=lambda saved: saved.state["global_step"], default=None)

    def _load(self, saved: Saved) -> None:
        trainer = self._trainer
        self.is_loaded_here = True
        _load_weights(trainer, str(saved.path), with_optimizer=self._fits_optimizer(saved.origin))
        state = trainer.state
        vars(state).update({name: saved.state[name] for name in COUNTS})
        if _has_best(saved.state):
            vars(state).update({name: saved.state[name] for name in BEST})
        # The trainer's logs divide by the steps since these.
        trainer._globalstep_last_logged = state.global_step  # noqa: SLF001
        trainer._initial_global_step = state.global_step  # noqa: SLF001
        for callback in trainer.callback_handler.callbacks:  # the patience of early stopping, say
            exported = saved.state["stateful_callbacks"].get(type(callback).__name__)
            if isinstance(callback, ExportableState) and isinstance(exported, Mapping):
                vars(callback).update(exported.get("attributes", {}))

    def _fits_optimizer(self, origin: Origin) -> bool:
        """Whether the saved optimizer is the script's. Its shards need the same ranks and steps."""
        trainer = self._trainer
        is_sharded = trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled
        is_alike = (origin.ranks, origin.step_samples) == (
            trainer.args.world_size,
            self._step_samples(),
        )
        is_same = origin.optimizer == self._optimizer and (is_alike or not is_sharded)
        return is_same and not trainer.args.save_only_model


def _all_in(folder: Path) -> Iterator[Saved]:
    return filter(None, map(saved_in, folder.glob("checkpoint-*")))


def _has_best(state: Mapping[str, Any]) -> bool:
    best = state["best_model_checkpoint"]
    return best is not None and Path(best).is_dir()


def _load_weights(trainer: Any, path: str, *, with_optimizer: bool) -> None:
    """Do what ``Trainer.train`` does. Of the model, only what the run does not hold will stay."""
    if trainer.is_deepspeed_enabled:
        if with_optimizer:
            deepspeed_load_checkpoint(trainer.model_wrapped, path, load_module_strict=False)
    elif trainer.is_fsdp_enabled:
        trainer._load_from_checkpoint(path, trainer.model_wrapped)  # noqa: SLF001
    else:
        trainer._load_from_checkpoint(path)  # noqa: SLF001
    if with_optimizer:
        trainer._load_optimizer_and_scheduler(path)  # noqa: SLF001
        trainer._load_scaler(path)  # noqa: SLF001


def _session_state(path: Path) -> dict[str, Any] | None:
    try:
        return torch.load(path, weights_only=True)
    except FileNotFoundError:
        return None
    except Exception as error:  # a damaged file may raise anything; only uncommitted steps are lost
        logger.warning("%s cannot be read (%s); training goes on from the commit", path, error)
        return None
