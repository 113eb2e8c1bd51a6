"""Whatever strikes a trainer's nodes, a finished run holds every example in every fragment."""

import pytest
import torch
from tests.sizes import full_size
from tests.whole_job import oracle


def transformers(model, mailbox, data, options):
    from transformers import Trainer, TrainingArguments

    from gradientmail.integrations.transformers import GradientMailCallback

    class OwnLoss(Trainer):
        def compute_loss(self, model, inputs, *_, **__):
            return model(inputs["examples"])

        def _get_train_sampler(self, *arguments):
            if data.order == "buckets":
                return oracle.Buckets(data.batch_size)
            return super()._get_train_sampler(*arguments)

    arguments = TrainingArguments(
        options["rescue_dir"] / "output",
        per_device_train_batch_size=data.batch_size,
        num_train_epochs=1,
        optim="sgd",
        learning_rate=0.01,
        lr_scheduler_type="constant",
        save_strategy="no",
        disable_tqdm=True,
        use_cpu=True,
    )
    rows = [{"examples": example} for example in range(oracle.EXAMPLES)]
    if data.order == "stream":
        rows = oracle.Stream(lambda example: {"examples": example})
    callbacks = [GradientMailCallback(mailbox, total_samples="trainer", **options)]
    OwnLoss(model, arguments, train_dataset=rows, callbacks=callbacks).train()


def lightning(model, mailbox, data, options):
    import lightning as L
    from tests.integrations.modules import QUIET

    from gradientmail.integrations.lightning import GradientMailCallback

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, examples, _):
            return model(examples)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.01)

    callbacks = [GradientMailCallback(mailbox, total_samples="trainer", **options)]
    trainer = L.Trainer(callbacks=callbacks, max_epochs=1, enable_checkpointing=False, **QUIET)
    trainer.fit(Module(), data.loader())


@pytest.mark.parametrize("seed", [11, *full_size(1, 3, 4, 12)])
@pytest.mark.parametrize("driver", [transformers, lightning])
def test_a_run_is_finished_only_with_every_example(driver, seed, tmp_path):
    oracle.check(driver, tmp_path, seed)


@pytest.mark.full_size
@pytest.mark.parametrize("seed", [None, 11, 3])
@pytest.mark.parametrize("job", [oracle.STREAM, oracle.BUCKETS, oracle.BUFFERED], ids=str)
@pytest.mark.parametrize("driver", [transformers, lightning])
def test_so_it_is_with_buffers_and_other_orders_of_data(driver, job, seed, tmp_path):
    calm = {"a": 2, "b": 3}, []
    oracle.check(driver, tmp_path, seed, plan=calm if seed is None else None, job=job)
