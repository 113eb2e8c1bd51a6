"""Stores a model's configuration and tokenizer in its run, so that an export needs nothing else."""

import json
import random
import tempfile
from pathlib import Path
from typing import Any

import torch
from torch.distributed.tensor import DTensor
from transformers import PreTrainedModel

from gradientmail.events import CheckpointCaution
from gradientmail.events.base import shown_bytes
from gradientmail.events.reporting import inform
from gradientmail.events.spelling import as_user_writes
from gradientmail.features.model_state import model_files
from gradientmail.features.model_state.keys import MODEL_FILES
from gradientmail.integrations.common.trainer_session import TrainerSession
from gradientmail.integrations.transformers import internals
from gradientmail.session.lookup import read_run


def store_model_files(trainer: Any, trainer_session: TrainerSession) -> None:
    """Store the files unless the run has them for this job. A failure only costs a warning."""
    model = trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)
    has_files = hasattr(model, "save_pretrained") or _processor_of(trainer) is not None
    if not (trainer.is_world_process_zero() and has_files):
        return
    mailbox = trainer_session.arguments.mailbox
    session = trainer_session.session
    try:
        if session is not None and session.has_described:  # a fork has its parent's files
            read_run(mailbox, lambda exchange: exchange.delete([MODEL_FILES]))
        elif read_run(mailbox, lambda exchange: exchange.mailbox.list(MODEL_FILES)):
            return
        if (data := _packed(trainer, model)) is None:
            return
        read_run(mailbox, lambda exchange: exchange.mailbox.put_if_absent(MODEL_FILES, data))
    except Exception as error:  # a model's save_pretrained may raise anything
        detail = f"the run cannot keep the model's configuration and tokenizer ({error})"
        advice = "Export it with --like"
        trainer_session.emit(CheckpointCaution(subject="model files", detail=detail, advice=advice))
    else:
        inform(
            f"stored the model's configuration and tokenizer ({shown_bytes(len(data))}); "
            + as_user_writes("model_files=False turns this off")
        )


def _packed(trainer: Any, model: Any) -> bytes | None:
    """Save the model and pack it; None if that would need all ranks."""
    is_sharded = trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled
    # Any other model's own method decides into which files, and under which names, tensors go.
    is_plain = isinstance(model, PreTrainedModel) and not hasattr(model, "peft_config")
    is_parallel = any(isinstance(parameter, DTensor) for parameter in model.parameters())
    if (is_sharded and not is_plain) or (is_parallel and not is_sharded):
        return None
    untrained: dict[str, torch.Tensor] = {} if is_sharded else _small_untrained(model)
    names = {name.split(".", cut)[-1] for name in untrained for cut in range(name.count(".") + 1)}
    output = Path(trainer.args.output_dir).absolute()
    disk = next(path for path in (output, *output.parents) if path.is_dir())
    with (
        tempfile.TemporaryDirectory(prefix=".gradientmail-", dir=disk) as folder,
        torch.random.fork_rng(devices=[]),
    ):
        generator = random.getstate()  # a model card draws examples
        if is_plain:  # under the names that the run has for the trained tensors
            model.save_pretrained(folder, state_dict=dict(untrained), save_original_format=False)
            if not is_sharded and (saved_names := _saved_names(model)):
                Path(folder, model_files.SAVED_NAMES).write_text(json.dumps(saved_names))
        elif hasattr(model, "save_pretrained"):
            model.save_pretrained(folder)
        random.setstate(generator)
        if (processor := _processor_of(trainer)) is not None:
            processor.save_pretrained(folder)
        return model_files.pack(Path(folder), names)


def _processor_of(trainer: Any) -> Any:
    """Return the tokenizer or processor that ``Trainer.save_model`` would save, if any."""
    if trainer.processing_class is not None:
        return trainer.processing_class
    tokenizer = getattr(trainer.data_collator, "tokenizer", None)
    return tokenizer if hasattr(tokenizer, "save_pretrained") else None


def _saved_names(model: Any) -> dict[str, Any]:
    """Return the fields of ``SavedNames``; empty if the model saves its own names."""
    own = {
        name: torch.empty(tensor.shape, device="meta")
        for name, tensor in model.state_dict().items()
        if isinstance(tensor, torch.Tensor)
    }
    saved = {id(tensor): name for name, tensor in internals.as_saved(model, own).items()}
    renamed = {name: saved[id(each)] for name, each in own.items() if id(each) in saved}
    converted = {
        name: list(internals.as_saved(model, {name: own[name]})) for name in own.keys() - renamed
    }
    renamed = {name: new for name, new in renamed.items() if new != name}
    return {"renamed": renamed, "converted": converted} if renamed or converted else {}


def _small_untrained(model: Any) -> dict[str, torch.Tensor]:
    """Return the saved buffers and frozen parameters, unless they are too large to keep."""
    tensors = model.state_dict(keep_vars=True)
    untrained = {name: each.detach() for name, each in tensors.items() if not each.requires_grad}
    is_small = sum(each.nbytes for each in untrained.values()) <= model_files.UNTRAINED_LIMIT
    return untrained if is_small else {}
