"""The callbacks under ZeRO. Each joins a run that has other weights, saves, and resumes."""

import pytest
import torch
import torch.distributed as dist
from tests.zero.kit import BUCKETS, STAGE_3, masters, weights

import gradientmail as gm
from gradientmail.events import StateRestored

ZERO = {"zero_optimization": {"stage": 2} | BUCKETS, "bf16": {"enabled": True}}
ZERO_3 = {
    "zero_optimization": STAGE_3 | BUCKETS | {"stage3_gather_16bit_weights_on_model_save": True}
}
BATCHES = {"train_micro_batch_size_per_gpu": "auto", "gradient_accumulation_steps": "auto"}
ADAM = {"optimizer": {"type": "AdamW", "params": {"lr": "auto", "torch_adam": True}}}
DECAY = {"warmup_max_lr": "auto", "warmup_num_steps": "auto", "total_num_steps": "auto"}
SCHEDULES = {
    "the trainer's": {},
    "the trainer's, stepped by the engine": ADAM,
    "DeepSpeed's": ADAM | {"scheduler": {"type": "WarmupDecayLR", "params": DECAY}},
    "the trainer's, in stage 0": {"zero_optimization": {"stage": 0}},
    "the trainer's, in stage 3": ZERO_3,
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
    in_any_order = masters(trained).bfloat16().sort().values
    assert torch.equal(in_any_order, weights(creator).sort().values)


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
        arguments = TrainingArguments(
            "out",
            deepspeed=ZERO | BATCHES | schedule,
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
    check_result(resumed.model_wrapped, creator)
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


def lightning_strategy(config):
    from lightning.pytorch.strategies import DDPStrategy, DeepSpeedStrategy

    class OnCpus(DeepSpeedStrategy):
        """Lightning's strategy without its demand for CUDA."""

        setup_environment = DDPStrategy.setup_environment
        setup_distributed = DDPStrategy.set_world_ranks
        root_device = torch.device("cpu", 0)  # DeepSpeed needs an index

    return OnCpus(config=ZERO | {"train_micro_batch_size_per_gpu": 2} | config)


def with_lightning(config, checkpoint):
    from deepspeed.utils.zero_to_fp32 import get_fp32_state_dict_from_zero_checkpoint
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    from gradientmail.integrations.lightning import GradientMailCallback

    events = []

    class Module(LightningModule):
        def __init__(self, seed, crash_at=None):
            super().__init__()
            self.seed = seed
            self.crash_at = crash_at

        def configure_model(self):
            """Lightning calls this under ``zero.Init``."""
            torch.manual_seed(self.seed)
            self.layer = torch.nn.Linear(8, 7)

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
            strategy=lightning_strategy(config),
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
        return trainer

    creator = Module(seed=1)
    creator.configure_model()
    begin_run(creator.bfloat16())
    with pytest.raises(Crash):
        fit(Module(seed=0, crash_at=2))
    resumed = fit(Module(seed=0), checkpoint)
    check_result(resumed.strategy.deepspeed_engine, creator)
    if checkpoint:
        check_restored(events)
    else:  # DeepSpeed's files cannot be read with weights_only, so only the script may ask for them
        assert not any(isinstance(event, StateRestored) for event in events)
    last = f"out/step={resumed.global_step}.ckpt"
    saved = get_fp32_state_dict_from_zero_checkpoint(last)
    rounded = {name: master.bfloat16() for name, master in saved.items()}
    torch.testing.assert_close(rounded, creator.state_dict(), rtol=0, atol=0)
    if not config:  # stage 3 saves only the masters
        saved = torch.load(f"{last}/checkpoint/mp_rank_00_model_states.pt", weights_only=False)
        torch.testing.assert_close(saved["module"], creator.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("config", "checkpoint"),
    [({}, "out/step=2.ckpt"), (ZERO_3, "out/step=2.ckpt"), (ZERO_3, None)],
    ids=["stage-2", "stage-3", "stage-3-from-the-commit"],
)
def test_lightning_joins_saves_and_resumes(on_ranks, config, checkpoint):
    on_ranks(with_lightning, config, checkpoint)


def with_lora():
    from peft import LoraConfig, get_peft_model
    from safetensors.torch import load_file
    from tests.integrations.kit import language_model, rows
    from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments

    from gradientmail.integrations.transformers import GradientMailCallback

    events = []

    def adapted(model):
        return get_peft_model(model, LoraConfig(r=3, task_type="CAUSAL_LM"))

    class CrashOnce(TrainerCallback):
        def on_save(self, args, state, control, **_):
            if state.global_step == 2:
                dist.barrier()
                raise Crash

    def trainer():
        arguments = TrainingArguments(
            "out",
            deepspeed=ZERO | BATCHES | ZERO_3,
            use_cpu=True,
            bf16=True,
            per_device_train_batch_size=2,
            learning_rate=0.01,
            max_steps=8,
            eval_strategy="steps",
            eval_steps=2,
            save_steps=2,
            disable_tqdm=True,
        )
        model = adapted(AutoModelForCausalLM.from_pretrained("base"))
        assert not model.lm_head.weight.numel(), "it is loaded under zero.Init"
        ours = GradientMailCallback(
            "run",
            total_samples="trainer",
            algorithm=gm.DiLoCo.auto(sync_every=4, sync_warmup=0, fragments=1, overlap_steps=0),
            learner_id="a",
            restart=True,
            callbacks=[events.append],
        )
        data = {"train_dataset": rows(32), "eval_dataset": rows(4)}
        return Trainer(model, arguments, callbacks=[CrashOnce, ours], **data)

    plain = language_model().bfloat16()
    if dist.get_rank() == 0:
        plain.save_pretrained("base")
    dist.barrier()
    with pytest.raises(Crash):
        trainer().train()
    resumed = trainer()
    resumed.train()
    resumed.save_model("result")
    check_restored(events)
    if dist.get_rank() == 0:
        plain = adapted(plain)
        with gm.Session(plain, "run", restart=True, callbacks=[events.append]) as session:
            assert session.progress == 1
            assert session.algorithm.rate_factor is not None, "frozen weights make a fine-tuning"
        commit = {
            name.replace(".default", ""): tensor.data
            for name, tensor in plain.named_parameters()
            if tensor.requires_grad
        }
        assert all(tensor.any() for tensor in commit.values())
        saved = load_file("result/adapter_model.safetensors")
        torch.testing.assert_close(saved, commit, rtol=0, atol=0)
    dist.barrier()
    requested = trainer()
    requested.train(resume_from_checkpoint=True)  # at its limit, so the callback loads it
    states = requested.model_wrapped.optimizer.optimizer.state.values()
    assert all(state["step"] > 2 for state in states)


def test_lora_on_a_partitioned_base_evaluates_resumes_by_itself_and_saves_the_result(on_ranks):
    on_ranks(with_lora)
