"""Lets only the main node push to the Hugging Face Hub, and only once it holds global weights."""

from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from typing import Any

from transformers.trainer_utils import HubStrategy

from gradientmail.events.reporting import inform
from gradientmail.events.spelling import as_user_writes
from gradientmail.integrations.common.trainer_session import TrainerSession
from gradientmail.integrations.common.wrapping import Method, mute

RULE = "only the main node pushes to the Hub, once it has the finished job's global weights"


def tell_of_pushes(trainer: Any) -> None:
    """At the start of training, say that no checkpoints will be pushed during it."""
    if trainer.args.push_to_hub and trainer.is_world_process_zero():
        inform(as_user_writes(f"{RULE}; manage_outputs=False turns this off"))


@contextmanager
def saving_checkpoint(trainer: Any, trainer_session: TrainerSession) -> Generator[None]:
    """Keep the trainer from pushing the checkpoint that it saves, unless this node may push."""
    args = trainer.args
    strategy = args.hub_strategy
    is_managed = args.push_to_hub and trainer_session.arguments.manage_outputs
    if is_managed and not _may_push(trainer_session):
        args.hub_strategy = HubStrategy.END
    try:
        yield
    finally:
        args.hub_strategy = strategy


def push(
    method: Method, trainer: Any, trainer_session: TrainerSession, *args: Any, **kwargs: Any
) -> Any:
    """Call ``Trainer.push_to_hub``. Any other node only saves, as a trainer's other ranks do."""
    if not trainer.is_world_process_zero() or _may_push(trainer_session):
        return method(trainer, *args, **kwargs)
    inform(as_user_writes(f"nothing is pushed: {RULE}; manage_outputs=False turns this off"))
    with ExitStack() as undo:
        mute(trainer, "push_to_hub", undo)  # or saving would push
        trainer.save_model()
    return None


def _may_push(trainer_session: TrainerSession) -> bool:
    """A preempted node may not, since its upload could end after that of its successor."""
    holds_commit = trainer_session.closed_at is not None
    is_result = holds_commit and not (trainer_session.stop_signal or trainer_session.is_unfinished)
    return is_result and trainer_session.is_main
