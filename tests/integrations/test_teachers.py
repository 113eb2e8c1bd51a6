"""A trainer's last checkpoint has no session state. Training from it still counts as a resume."""

import pytest
import torch
from tests.integrations.kit import LOCKSTEP, RUN, language_model, rows
from tests.integrations.modules import Module
from tests.integrations.test_lightning import fitted
from transformers import Trainer, TrainingArguments

import gradientmail as gm
from gradientmail.integrations import lightning, transformers


def with_teacher(model, start):
    def follow(*_):
        model.teacher.add_(1)

    model.register_buffer("teacher", torch.arange(4.0) + start)
    model.register_forward_hook(follow)
    return model


def with_lightning(options, epochs, resumes):
    module, callback = Module(), lightning.GradientMailCallback(RUN, **options)
    with_teacher(module.model, epochs)
    trainer = fitted(
        callback, module=module, max_epochs=epochs, resume="last.ckpt" if resumes else None
    )
    trainer.save_checkpoint("last.ckpt")


def with_transformers(options, epochs, resumes):
    arguments = TrainingArguments(
        "out", num_train_epochs=epochs, per_device_train_batch_size=2, report_to=[], use_cpu=True
    )
    callback = transformers.GradientMailCallback(RUN, **options)
    model = with_teacher(language_model(), epochs)
    Trainer(model, arguments, train_dataset=rows(6), callbacks=[callback]).train(resumes)


@pytest.mark.parametrize("train", [with_lightning, with_transformers])
@pytest.mark.parametrize("resumes", [True, False])
def test_a_teacher_that_differs_is_named_unless_it_comes_from_a_checkpoint(train, resumes):
    heard = []
    options = LOCKSTEP | {"callbacks": [heard.append]}
    train(options, 1, resumes=False)
    train(options, 2, resumes)
    assert any(isinstance(one, gm.events.UntrainedPartsDiffer) for one in heard) != resumes
