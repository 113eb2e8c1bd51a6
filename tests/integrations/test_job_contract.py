"""The contract of jobs, in transformers and in Lightning."""

import lightning as L
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from tests.integrations.kit import rows
from tests.integrations.modules import QUIET, Module
from tests.integrations.test_transformers import trainer_with
from tests.session.job import taught
from tests.session.job.contract import EXAMPLES, RUN, JobContract
from tests.session.job.state_contract import EPOCHS, StateContract
from torch.optim.lr_scheduler import LinearLR
from torch.utils.data import DataLoader
from transformers import TrainerCallback

from gradientmail.integrations import lightning, transformers


def callbacks_of(integration, script):
    if script.is_plain:
        return []
    options = {"total_samples": "trainer", **script.options}
    return [integration.GradientMailCallback(script.mailbox, **options)]


def note_step(script, optimizer):
    (group, *_) = optimizer.param_groups
    script.note_step(group["lr"])
    if script.is_spoiled:
        group["params"][0].grad.fill_(torch.nan)


def arrays_of(model):
    return [parameter.detach().numpy() for parameter in model.parameters()]


class TestTransformers(JobContract):
    def train(self, script):
        class Observer(TrainerCallback):
            def on_pre_optimizer_step(self, args, state, control, optimizer, **_):
                note_step(script, optimizer)

            def on_step_end(self, args, state, control, **_):
                control.should_training_stop |= script.is_stopping

        trainer = trainer_with(
            *callbacks_of(transformers, script),
            Observer(),
            data=rows(EXAMPLES),
            output_dir=script.name,
            max_steps=-1,
            num_train_epochs=script.epochs,
            per_device_train_batch_size=script.batch_size,
            learning_rate=script.rate,
            lr_scheduler_type="linear",
            save_strategy="epoch",
        )
        trainer.train()
        return arrays_of(trainer.model)


class TestLightning(JobContract):
    def train(self, script):
        class Scheduled(Module):
            def configure_optimizers(self):
                optimizer = torch.optim.SGD(self.parameters(), script.rate, script.momentum)
                scheduler = LinearLR(optimizer, 1.0, 0.0, script.steps)
                return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

            def on_before_optimizer_step(self, optimizer):
                note_step(script, optimizer)
                self.trainer.should_stop |= script.is_stopping

        module = Scheduled()
        callbacks = [*callbacks_of(lightning, script), ModelCheckpoint(script.name)]
        trainer = L.Trainer(callbacks=callbacks, max_epochs=script.epochs, **QUIET)
        trainer.fit(module, DataLoader(rows(EXAMPLES), script.batch_size))
        return arrays_of(module)


class TestStateInTransformers(StateContract):
    fresh = taught.Taught

    def fit(self, model, options, after_step):
        class Observer(TrainerCallback):
            def on_optimizer_step(self, *_, **__):
                after_step()

        trainer_with(
            transformers.GradientMailCallback(RUN, total_samples="trainer", **options),
            Observer(),
            model=model,
            data=[{"rows": row} for row in taught.ROWS],
            output_dir=options["learner_id"],
            max_steps=-1,
            num_train_epochs=EPOCHS,
            per_device_train_batch_size=4,
        ).train()


class TestStateInLightning(StateContract):
    class fresh(taught.Taught, L.LightningModule):
        def training_step(self, rows):
            self.after_step()
            return self(rows)["loss"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    def fit(self, model, options, after_step):
        model.after_step = after_step
        callback = lightning.GradientMailCallback(RUN, total_samples="trainer", **options)
        saving = ModelCheckpoint(options["learner_id"])
        trainer = L.Trainer(callbacks=[callback, saving], max_epochs=EPOCHS, **QUIET)
        trainer.fit(model, DataLoader(taught.ROWS, 4))
