"""The callbacks under ZeRO 2. Each joins a run that has other weights, saves, and resumes."""

import pytest
import torch
import torch.distributed as dist
from tests.zero.kit import BUCKETS, masters, weights

import gradientmail as gm
from gradientmail.events import StateRestored

ZERO = {"zero_optimization": {"stage": 2} | BUCKETS, "bf16": {"enabled": True}}
ADAM = {"optimizer": {"type": "AdamW", "params": {"lr": "auto", "torch_adam": True}}}
DECAY = {"warmup_max_lr": "auto", "warmup_num_steps": "auto", "total_num_steps": "auto"}
SCHEDULES = {
    "the trainer's": {},
    "the trainer's, stepped by the engine": ADAM,
    "DeepSpeed's": ADAM | {"scheduler": {"type": "WarmupDecayLR", "params": DECAY}},
}
RATE = 1e-3
STEP_SAMPLES = 8
"""Two ranks accumulate two batches of two."""


def begin_run(model):
    """A plain node creates a run of 12 steps, and counts the first 4."""
    algorithm = gm.DiLoCo.auto(
        sync_every=4, fragments=1, overlap_steps=0, total_samples=12 * STEP_SAMPLES
    )
    if dist.get_rank() == 0:
        with gm.Session(model, "run", algorithm=algorithm) as session:
            for _ in range(4):
                session.step(samples=STEP_SAMPLES)


def check_result(trained, creator):
    assert 0 < (weights(trained) - weights(creator)).abs().max() < 20 * RATE
    gm.align(creator, "run")
    assert torch.equal(weights(trained), weights(creator))
    assert torch.equal(masters(trained).bfloat16(), weights(creator))


class Crash(Exception):
    pass


def with_transformers(schedule):
    from safetensors.torch import load_file
    from tests.integrations.kit import language_model, rows
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from gradientmail.integrations.transformers import GradientMailCallback

    rates = []
    events = []

    class Watch(TrainerCallback):
        def on_step_begin(self, args, state, control, optimizer, **_):
            rates.append(optimizer.param_groups[0]["lr"])

        def on_save(self, args, state, control, **_):
            if state.global_step == 2:
                dist.barrier()
                raise Crash

    def trainer():
        batches = {"train_micro_batch_size_per_gpu": "auto", "gradient_accumulation_steps": "auto"}
        arguments = TrainingArguments(
            "out",
            deepspeed=ZERO | batches | schedule,
            use_cpu=True,
            bf16=True,
            per_device_train_batch_size=2,
            gradient_accumulation_steps=2,
            learning_rate=RATE,
            warmup_steps=2,
            max_steps=12,
            save_steps=2,
            disable_tqdm=True,
        )
        ours = GradientMailCallback(
            "run", count="samples", learner_id="a", callbacks=[events.append]
        )
        return Trainer(language_model(), arguments, train_dataset=rows(96), callbacks=[Watch, ours])

    creator = language_model(seed=1).bfloat16()
    begin_run(creator)
    with pytest.raises(Crash):
        trainer().train()
    resumed = trainer()
    resumed.train(resume_from_checkpoint=True)
    check_result(resumed.model, creator)
    check_restored(events)
    lag = 1 if "scheduler" in schedule else 0  # DeepSpeed's schedules begin at step -1
    # A group's progress is exact at joining and after a commit: here, at the run's steps 4 and 8.
    assert rates[0] == pytest.approx(RATE * (8 + lag) / 10), rates
    assert rates[4] == pytest.approx(RATE * (4 + lag) / 10), rates
    if dist.get_rank() == 0:
        saved = load_file(f"out/checkpoint-{resumed.state.global_step}/model.safetensors")
        torch.testing.assert_close(saved, creator.state_dict(), rtol=0, atol=0)


def check_restored(events):
    if dist.get_rank() == 0:
        (restored,) = (event for event in events if isinstance(event, StateRestored))
        assert (restored.local_step, restored.kept) == (2, (0,)), restored


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_transformers_joins_saves_and_resumes(on_ranks, schedule):
    on_ranks(with_transformers, SCHEDULES[schedule])


def with_lightning():
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.strategies import DDPStrategy, DeepSpeedStrategy

    from gradientmail.integrations.lightning import GradientMailCallback

    events = []

    class OnCpus(DeepSpeedStrategy):
        """Lightning's strategy without its demand for CUDA."""

        setup_environment = DDPStrategy.setup_environment
        setup_distributed = DDPStrategy.set_world_ranks
        root_device = torch.device("cpu", 0)  # DeepSpeed needs an index

    class Module(LightningModule):
        def __init__(self, seed, crash_at=None):
            super().__init__()
            torch.manual_seed(seed)
            self.layer = torch.nn.Linear(8, 8)
            self.crash_at = crash_at

        def training_step(self, batch):
            if self.global_step == self.crash_at:
                dist.barrier()  # or a rank that still fetches its batch raises SessionClosed
                raise Crash
            return self.layer(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), RATE)

    def fit(module, checkpoint=None):
        ours = GradientMailCallback(
            "run", count="samples", learner_id="a", callbacks=[events.append]
        )
        trainer = Trainer(
            strategy=OnCpus(config=ZERO | {"train_micro_batch_size_per_gpu": 2}),
            accelerator="cpu",
            devices=2,
            precision="bf16-true",
            accumulate_grad_batches=2,
            max_steps=12,
            callbacks=[ours, ModelCheckpoint("out", "{step}", every_n_train_steps=2)],
            logger=False,
            enable_progress_bar=False,
        )
        data = torch.linspace(-1, 1, 96 * 8).view(96, 8)
        trainer.fit(module, torch.utils.data.DataLoader(data, 2), ckpt_path=checkpoint)
        return module

    creator = Module(seed=1).bfloat16()
    begin_run(creator)
    with pytest.raises(Crash):
        fit(Module(seed=0, crash_at=2))
    resumed = fit(Module(seed=0), "out/step=2.ckpt")
    check_result(resumed, creator)
    check_restored(events)
    last = f"out/step={resumed.global_step}.ckpt/checkpoint/mp_rank_00_model_states.pt"
    saved = torch.load(last, weights_only=False)
    torch.testing.assert_close(saved["module"], creator.state_dict(), rtol=0, atol=0)


def test_lightning_joins_saves_and_resumes(on_ranks):
    on_ranks(with_lightning)
