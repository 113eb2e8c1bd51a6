"""Keeps the saves intact that the script of each node makes after training, maybe to one folder."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from huggingface_hub.constants import REPOCARD_NAME

from gradientmail.backend.torch.shards import is_sharded
from gradientmail.integrations.common.trainer_session import TrainerSession
from gradientmail.integrations.common.whole_files import staged
from gradientmail.integrations.common.wrapping import Method, wrap


def save_model(
    method: Method,
    trainer: Any,
    trainer_session: TrainerSession,
    output_dir: str | Path | None = None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Call ``Trainer.save_model``. A sharded model is saved in place, since all ranks may write."""
    has_shards = trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled
    has_shards = has_shards or any(map(is_sharded, trainer.model.parameters()))
    if has_shards or not _may_collide(trainer, trainer_session):
        return method(trainer, output_dir, *args, **kwargs)
    root = Path(trainer.args.output_dir).absolute()
    target = root if output_dir is None else Path(output_dir).absolute()
    below = root if target.is_relative_to(root) else target  # a push skips only the root's "_*"
    pushes: list[Callable[[], Any]] = []

    def postpone(push: Method, *args: Any, **kwargs: Any) -> None:
        pushes.append(partial(push, *args, **kwargs))

    with staged(target, below, [REPOCARD_NAME]) as folder, ExitStack() as undo:
        wrap(trainer, "push_to_hub", postpone, undo)
        result = method(trainer, str(folder), *args, **kwargs)
    for push in pushes:  # once the files are in their place
        push()
    return result


def save_figures(
    method: Method, trainer: Any, trainer_session: TrainerSession, *args: Any, **kwargs: Any
) -> Any:
    """Call ``Trainer.save_metrics`` or ``Trainer.save_state``."""
    if not _may_collide(trainer, trainer_session):
        return method(trainer, *args, **kwargs)
    root = trainer.args.output_dir
    with staged(Path(root), Path(root), ["all_results.json"]) as folder:
        trainer.args.output_dir = str(folder)
        try:
            return method(trainer, *args, **kwargs)
        finally:
            trainer.args.output_dir = root


def _may_collide(trainer: Any, trainer_session: TrainerSession) -> bool:
    """Whether this rank writes, after a training in which other nodes have made steps too."""
    own_step = trainer.state.global_step
    has_others = trainer_session.run_position.step(own_step) > own_step
    return trainer.args.should_save and trainer_session.session is None and has_others
