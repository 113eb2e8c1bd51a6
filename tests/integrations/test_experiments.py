"""A day of experiments: one best model, an export from the address alone, and a second stage."""

import shutil
import zipfile
from contextlib import suppress
from pathlib import Path

import peft
import pytest
import torch
import transformers as hf
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from datasets import Dataset
from lightning.pytorch import callbacks as pl
from safetensors.torch import load_file
from tests.commands.test_finished_run import stored
from tests.integrations import kit, test_export_embeddings
from tests.integrations.kit import RUN
from tests.integrations.test_export_like import assert_same, saved
from tests.integrations.test_plain_script import (
    EVERY_STEP,
    Script,
    in_both_trainers,
    lightning,
)
from tests.integrations.test_transformers import ARGUMENTS
from tests.session.loop import scripts
from torch.optim.lr_scheduler import LambdaLR

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.features.metrics.keys import EVALUATIONS_BEST
from gradientmail.features.model_state.keys import MODEL_FILES
from gradientmail.integrations.transformers import GradientMailCallback

OPTIONS = {"total_samples": "trainer", "algorithm": EVERY_STEP, "poll_interval": 0.01}


def command(line):
    return main(line.split())


class Scored(Script):
    """Its validation loss falls until the end, but its score peaks after the first epoch."""

    def __init__(self, peak=0.9, **options):
        super().__init__(**OPTIONS | options)
        self.peak = peak

    def forward(self, labels):
        result = super().forward(labels)
        return result if self.training else {"loss": self.weight.mean(), "logits": labels}

    def score(self, _=None):
        return {"score": -abs(self.weight.mean().item() - self.peak)}

    def validation_step(self, batch):
        self.log_dict({"val_loss": self(**batch)["loss"], **self.score()})


def best_weight(train, script, folder):
    if train is lightning:
        train(script, saver := pl.ModelCheckpoint(folder, monitor="score", mode="max"))
        return torch.load(saver.best_model_path, weights_only=False)["state_dict"]["weight"]
    trainer = hf.Trainer(
        script,
        hf.TrainingArguments(
            **ARGUMENTS | {"output_dir": folder, "max_steps": 36},
            eval_strategy="epoch",
            save_strategy="epoch",
            load_best_model_at_end=True,
            metric_for_best_model="score",
        ),
        train_dataset=[{"labels": number} for number in range(24)],
        eval_dataset=[{"labels": 0}],
        compute_metrics=script.score,
        callbacks=[GradientMailCallback(RUN, **script.options)],
    )
    trainer.train()
    return script.weight.detach()


@in_both_trainers
def test_all_nodes_and_the_export_have_one_best_model_by_the_trainers_metric(train):
    first = best_weight(train, Scored(), "first")
    late = best_weight(train, Scored(peak=0.0, restart=True), "late")  # it favours the final model
    assert command(f"export {RUN} best.safetensors --best") == 0
    assert first.tolist() == late.tolist() == load_file("best.safetensors")["weight"].tolist()
    assert first[0] == pytest.approx(0.9, abs=0.03)
    assert kit.commit(Scored())["weight"][0] < 0.85


@in_both_trainers
def test_a_late_trainer_stores_nothing_even_if_no_node_has_settled_the_best_model(train):
    first = best_weight(train, Scored(), "first")
    shutil.rmtree(Path(RUN, EVALUATIONS_BEST))
    before = stored(RUN)
    late = best_weight(train, Scored(peak=0.0, restart=True), "late")
    assert late.tolist() == first.tolist()
    assert stored(RUN) == before


def test_lightning_keeps_its_own_best_if_the_global_weights_are_far_from_it(caplog):
    rare = gm.DiLoCo.auto(sync_every=16, sync_warmup=0, fragments=1, overlap_steps=0)
    script = Scored(peak=0.8, algorithm=rare)
    lightning(script, saver := pl.ModelCheckpoint(monitor="score", mode="max"), max_epochs=6)
    weights = torch.load(saver.best_model_path, weights_only=False)["state_dict"]["weight"]
    assert -abs(weights[0] - 0.8) == pytest.approx(saver.best_model_score.item(), abs=1e-6)
    assert "no global weights close" in caplog.text


def test_transformers_keeps_its_own_best_if_the_global_weights_are_far_from_it(caplog):
    rare = gm.DiLoCo.auto(sync_every=11, sync_warmup=0, fragments=1, overlap_steps=0)
    weight = best_weight(None, Scored(peak=0.85, algorithm=rare), "out")
    assert torch.equal(weight, load_file("out/checkpoint-12/model.safetensors")["weight"])
    assert "no global weights close" in caplog.text


@in_both_trainers
def test_a_second_stage_has_its_own_length_and_schedule(train):
    first = train(Script(**OPTIONS))
    assert command(f"fork {RUN} second --new-job") == 0
    shutil.rmtree(RUN)
    Path("second").rename(RUN)
    length = {"max_epochs" if train is lightning else "num_train_epochs": 1}
    second = train(Script(**OPTIONS), **length)
    plain = train(Script(), **length)
    assert (second.rates, second.examples()) == (plain.rates, plain.examples())
    moved = (first.weight - second.weight)[0].item()
    assert moved == pytest.approx(1 - plain.weight[0].item(), rel=0.3)


def fine_tune(model, **options):
    hf.Trainer(
        model,
        hf.TrainingArguments(**ARGUMENTS, save_strategy="no"),
        train_dataset=kit.rows(6),
        processing_class=kit.tokenizer(),
        callbacks=[GradientMailCallback(RUN, **OPTIONS | options)],
    ).train()
    shutil.rmtree("out", ignore_errors=True)
    return model


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", ["whole", "tied", "experts", "frozen layer", "adapter"])
def test_the_address_alone_gives_a_folder_that_loads(kind):
    model = kit.language_model()
    sizes = {"vocab_size": 16, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    if kind == "tied":
        model = hf.GPT2LMHeadModel(hf.GPT2Config(**sizes))
    if kind == "experts":
        experts = {"num_key_value_heads": 2, "intermediate_size": 8, "num_local_experts": 2}
        model = hf.MixtralForCausalLM(hf.MixtralConfig(**sizes, **experts))
    if kind == "frozen layer":
        model.model.layers[0].requires_grad_(False)
    loader = hf.AutoModelForCausalLM
    if kind == "adapter":
        model.save_pretrained("base")
        model = peft.get_peft_model(
            loader.from_pretrained("base"), peft.LoraConfig(task_type="CAUSAL_LM")
        )
        loader = peft.AutoPeftModelForCausalLM
    fine_tune(model)
    assert command(f"export {RUN} export") == 0
    assert_same(loader.from_pretrained("export"), model)
    assert hf.AutoTokenizer.from_pretrained("export")("a b").input_ids == [3, 4]
    with zipfile.ZipFile(Path(RUN, MODEL_FILES)) as files:
        assert "README.md" not in files.namelist()


def test_an_export_that_would_lack_frozen_weights_fails(monkeypatch, capsys):
    monkeypatch.setattr("gradientmail.features.model_state.model_files.UNTRAINED_LIMIT", 100)
    model = kit.language_model()
    model.model.layers[0].requires_grad_(False)
    fine_tune(model)
    assert (command(f"export {RUN} export"), Path("export").exists()) == (2, False)
    assert "--like" in capsys.readouterr().err
    model.save_pretrained("start")
    assert command(f"export {RUN} export --like start") == 0


@pytest.mark.parametrize("name", ["use_auth_token", "wandb_api_key"])
def test_files_with_a_credential_stay_out_of_the_run(name, caplog):
    model = kit.language_model()
    setattr(model.config, name, "hunter2")
    fine_tune(model)
    assert not Path(RUN, MODEL_FILES).exists()
    assert name in caplog.text
    assert "hunter2" not in caplog.text


def test_the_files_stay_out_of_the_run_on_request():
    fine_tune(kit.language_model(), model_files=False)
    assert not Path(RUN, MODEL_FILES).exists()


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("modules", ["heads", "frozen head", "adapter"])
def test_the_address_alone_gives_an_embedding_model(modules):
    embeddings = pytest.importorskip("sentence_transformers")
    from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

    saved("BertModel")
    kit.tokenizer().save_pretrained("base")
    model = test_export_embeddings.build(modules)
    embeddings.SentenceTransformerTrainer(
        model,
        embeddings.SentenceTransformerTrainingArguments(**ARGUMENTS | {"output_dir": "logs"}),
        train_dataset=Dataset.from_dict({"a": list("abcdef"), "b": list("ghijkl")}),
        loss=MultipleNegativesRankingLoss(model),
        callbacks=[GradientMailCallback(RUN, **OPTIONS)],
    ).train()
    assert command(f"fork {RUN} fork --set total_samples=100") == 0
    assert command("export fork out") == 0
    test_export_embeddings.assert_loads_as(model)


def test_a_script_of_accelerate_resumes_with_load_state_and_without_skipping(tmp_path):
    def life(*, dies_at=None):
        AcceleratorState._reset_state(reset_partial_state=True)
        script = scripts.Script(batch_size=4)
        inner = LambdaLR(script.optimizer, lambda tick: 1 - tick / 100)
        accelerator = Accelerator(cpu=True)
        script.model, optimizer, loader, scheduler = accelerator.prepare(
            script.model, script.optimizer, script.loader, inner
        )
        if dies_at is None:
            accelerator.load_state(tmp_path / "saved")
        ticks = []
        session = script.session(
            tmp_path / "run", optimizer=optimizer, scheduler=scheduler, algorithm=EVERY_STEP
        )
        with suppress(ZeroDivisionError), session:
            loader = session.shard(loader)
            for _ in session.epochs(4, max_steps=30):
                for rows in loader:
                    if len(ticks) == dies_at:
                        accelerator.save_state(tmp_path / "saved")
                        raise ZeroDivisionError
                    accelerator.backward(script.loss(rows))
                    ticks.append(inner.last_epoch)
                    optimizer.step()
                    scheduler.step()
                    optimizer.zero_grad()
        return ticks

    first = life(dies_at=18)
    assert first + life()[-12:] == list(range(30))
