"""Whatever strikes a trainer's nodes, a finished run holds every example in every fragment."""

import pytest
import torch
from tests.sizes import full_size
from tests.whole_job import oracle
from torch.utils.data import DataLoader


def transformers(model, mailbox, batch_size, options):
    from transformers import Trainer, TrainingArguments

    from gradientmail.integrations.transformers import GradientMailCallback

    class OwnLoss(Trainer):
        def compute_loss(self, model, inputs, *_, **__):
            return model(inputs["examples"])

    arguments = TrainingArguments(
        options["rescue_dir"] / "output",
        per_device_train_batch_size=batch_size,
        num_train_epochs=1,
        optim="sgd",
        learning_rate=0.01,
        lr_scheduler_type="constant",
        save_strategy="no",
        disable_tqdm=True,
        use_cpu=True,
    )
    data = [{"examples": example} for example in range(oracle.EXAMPLES)]
    callbacks = [GradientMailCallback(mailbox, total_samples="trainer", **options)]
    OwnLoss(model, arguments, train_dataset=data, callbacks=callbacks).train()


def lightning(model, mailbox, batch_size, options):
    import lightning as L
    from tests.integrations.modules import QUIET

    from gradientmail.integrations.lightning import GradientMailCallback

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.tensors = model.tensors

        def training_step(self, examples, _):
            return model(examples)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.01)

    callbacks = [GradientMailCallback(mailbox, total_samples="trainer", **options)]
    trainer = L.Trainer(callbacks=callbacks, max_epochs=1, enable_checkpointing=False, **QUIET)
    trainer.fit(Module(), DataLoader(range(oracle.EXAMPLES), batch_size, shuffle=True))


@pytest.mark.parametrize("seed", [11, *full_size(1, 3, 4, 12)])
@pytest.mark.parametrize("driver", [transformers, lightning])
def test_a_run_is_finished_only_with_every_example(driver, seed, tmp_path):
    oracle.check(driver, tmp_path, seed)
