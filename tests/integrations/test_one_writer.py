"""Under a trainer, a job has one curve, a log file for each node, and one node that pushes."""

import csv
import json
import os
import signal
import time
from concurrent.futures import Future
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import lightning as L
import pytest
import torch
from huggingface_hub import HfApi
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file
from tests.forked import PATIENCE, Forked
from tests.integrations import kit
from tests.integrations.kit import RUN, commit, language_model, rows, same
from tests.integrations.modules import QUIET, Module
from tests.integrations.test_transformers import at, fail, logged, stop, trainer_with
from tests.launch.adopting import adopting
from torch.utils.data import DataLoader
from transformers import TrainerCallback

import gradientmail as gm
from gradientmail.integrations import lightning as for_lightning
from gradientmail.integrations import transformers as for_transformers
from gradientmail.integrations.common.log_claims import suffix_for

OPTIONS = {
    "algorithm": gm.DiLoCo.auto(sync_every=2, fragments=1, overlap_steps=0),
    "total_samples": "trainer",
    "poll_interval": 0.01,
    "allow_unfinished": True,
}
STEP = "gradientmail/run_step"
SAMPLES = "gradientmail/run_samples"
CURVES = {
    "data": rows(40),
    "max_steps": 20,
    "lr_scheduler_type": "linear",
    "save_strategy": "no",
    "report_to": ["tensorboard"],
    "include_num_input_tokens_seen": True,
}


def node(name, **options):
    return for_transformers.GradientMailCallback(RUN, learner_id=name, **OPTIONS | options)


def run_of_two(**options):
    """The first node makes 8 of 20 steps, and the second the rest. Return the second's trainer."""
    with_board(trainer_with(at("on_step_end", 8, stop), node("a", **options), **CURVES)).train()
    return with_board(trainer_with(node("b", **options), **CURVES))


def curves_of(folder):
    """The scalars in the event files that are directly in ``folder``."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    read = EventAccumulator(str(folder)).Reload()
    return {tag: {s.step: s.value for s in read.Scalars(tag)} for tag in read.Tags()["scalars"]}


def with_board(trainer):
    """Name TensorBoard's folder, as the installed version of transformers does."""
    for owner in (trainer.args, *trainer.callback_handler.callbacks):
        if hasattr(owner, "logging_dir"):
            owner.logging_dir = "board"
    return trainer


def test_a_lone_node_keeps_the_folder_that_its_script_names():
    with_board(trainer_with(node(None), **CURVES)).train()
    assert list(curves_of("board")["train/loss"]) == list(range(1, 21))


def test_the_nodes_curves_lie_on_those_of_the_plain_script():
    plain = trainer_with(**CURVES | {"output_dir": "plain"})
    totals = plain.train().metrics
    expected = kit.curves("plain")
    late = run_of_two()
    metrics = late.train().metrics
    results = late.evaluate()
    first, second = curves_of("board"), curves_of("board/_node-b")
    for tag in ("train/learning_rate", "train/num_input_tokens_seen"):
        assert (list(first[tag]), list(second[tag])) == (list(range(1, 9)), list(range(9, 21)))
        assert first[tag] | second[tag] == pytest.approx(expected[tag])
    assert list(second["eval/loss"]) == [20]
    assert second[f"train/{SAMPLES}"] == {step: 2 * step for step in range(9, 21)}
    assert metrics["num_input_tokens_seen"] == totals["num_input_tokens_seen"]
    assert second["train/total_flos"] == pytest.approx(expected["train/total_flos"])
    assert logged(late, STEP) == [*range(9, 21), 20, 20]
    assert late.state.global_step == logged(late, "step")[-1] == 12  # it names the checkpoints
    assert results.keys() == plain.evaluate().keys()


def test_wandb_gets_the_runs_step(wandb):
    run_of_two()
    trainer_with(node("b"), **CURVES | {"report_to": ["wandb"]}).train()
    assert wandb.run.summary["train/global_step"] == 20


@pytest.mark.parametrize("length", [None, 1000], ids=["no length", "more than its own tokens"])
def test_a_lone_node_logs_at_its_own_steps(length):
    trainer = trainer_with(node("a", total_samples=length), **CURVES)
    trainer.train()
    assert logged(trainer, STEP) == logged(trainer, "step")
    assert logged(trainer, SAMPLES)[-1] == kit.labelled(rows(40))


def test_without_manage_outputs_a_node_logs_as_if_alone():
    late = run_of_two(manage_outputs=False)
    late.train()
    assert logged(late, STEP) == []
    assert logged(late, "num_input_tokens_seen")[-1] == 12 * 2 * 8
    assert not any(Path().rglob("_node-*"))


# One output folder


def test_a_node_replaces_the_files_of_another_whole():
    late = run_of_two()
    late.processing_class = kit.tokenizer()
    late.train()

    def save(split):
        late.save_model()
        late.save_metrics(split, {split: 1})
        late.save_state()

    save("train")
    files = [path for path in Path("out").iterdir() if path.name != "train_results.json"]
    with ExitStack() as readers:
        opened = {path: readers.enter_context(path.open("rb")) for path in files}
        save("eval")
        rewritten = [
            p.name for p, f in opened.items() if p.stat().st_ino == os.fstat(f.fileno())[1]
        ]
    assert rewritten == []
    assert {path.name for path in Path("out").iterdir() if path not in files} == {
        "train_results.json",
        "eval_results.json",
    }
    assert json.loads(Path("out/all_results.json").read_text()) == {"train": 1, "eval": 1}
    assert torch.load("out/training_args.bin", weights_only=False).output_dir == "out"
    assert same(load_file("out/model.safetensors"), commit(language_model()))


def test_a_push_that_fails_loses_no_save(monkeypatch):
    use_stand_in(monkeypatch, "b")
    run_of_two()
    late = trainer_with(node("b"), **CURVES, push_to_hub=True)
    late.train()
    monkeypatch.setattr(late, "create_model_card", lambda **_: fail())
    with pytest.raises(ZeroDivisionError):
        late.save_model("out/final")
    assert same(load_file("out/final/model.safetensors"), commit(language_model()))


def test_an_adapter_extends_the_model_card_that_is_there():
    def trainer(*callbacks):
        model = get_peft_model(language_model(), LoraConfig(target_modules=["q_proj"]))
        return trainer_with(*callbacks, model=model, **CURVES)

    trainer(at("on_step_end", 8, stop), node("a")).train()
    late = trainer(node("b"))
    late.train()
    Path("out/README.md").write_text("my own words")
    late.save_model()
    assert "my own words" in Path("out/README.md").read_text()


# The Hub


def use_stand_in(patch, name):
    """Note each upload in ``pushes``, and keep its weights."""

    def upload_folder(_, *, folder_path, **__):
        number = len(pushes())
        Path(f"push-{number}").write_bytes(Path(folder_path, "model.safetensors").read_bytes())
        with Path("pushes").open("a") as file:
            print(name, file=file)
        done = Future()
        done.set_result(None)
        return done

    patch.setattr(HfApi, "upload_folder", upload_folder)
    patch.setattr(HfApi, "create_repo", lambda _, repo, **__: SimpleNamespace(repo_id=repo))
    for method in ("upload_folder", "create_repo"):  # transformers 4 has imported them by name
        patch.setattr(f"transformers.trainer.{method}", getattr(HfApi(), method), raising=False)


def pushes():
    return Path("pushes").read_text().split() if Path("pushes").exists() else []


PUSHING = {"data": rows(120), "max_steps": 60, "save_steps": 5, "push_to_hub": True}


def push_from(name):
    class Together(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            Path(f"{name}.started").touch()
            deadline = time.monotonic() + PATIENCE
            while len(list(Path().glob("*.started"))) < 3 and time.monotonic() < deadline:
                time.sleep(0.01)
            if name == "preempted" and state.global_step == 6:
                os.kill(os.getpid(), signal.SIGTERM)

    use_stand_in(pytest.MonkeyPatch(), name)
    callback = node(name, algorithm=None, stop_on=[signal.SIGTERM])
    trainer = trainer_with(Together(), callback, output_dir=name, **PUSHING)
    trainer.train()
    trainer.save_model()
    trainer.push_to_hub()
    Path(f"{name}.json").write_text(json.dumps(callback.is_main))


def test_one_node_pushes_and_only_the_final_model():
    with (
        Forked(push_from, "a") as a,
        Forked(push_from, "b") as b,
        Forked(push_from, "preempted") as preempted,
    ):
        assert [a.wait(), b.wait(), preempted.wait()] == [0, 0, 0]
    (main,) = [path.stem for path in Path().glob("*.json") if json.loads(path.read_text())]
    assert pushes() == [main] * 3  # the last checkpoint, and the script's two calls
    final = commit(language_model())
    for path in (*Path().glob("push-*"), "a/model.safetensors", "b/model.safetensors"):
        assert same(load_file(path), final)


@pytest.mark.parametrize("allow_unfinished", [False, True])
def test_a_stopped_job_is_not_pushed(monkeypatch, allow_unfinished):
    class Stop(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == 6:
                gm.stop(RUN)

    use_stand_in(monkeypatch, "a")
    callback = node("a", allow_unfinished=allow_unfinished)
    trainer = trainer_with(Stop(), callback, **PUSHING | {"max_steps": 5000})
    trainer.train()
    trainer.push_to_hub()
    assert pushes() == []


def test_without_manage_outputs_every_checkpoint_is_pushed(monkeypatch):
    use_stand_in(monkeypatch, "a")
    trainer_with(node("a", manage_outputs=False), **PUSHING | {"max_steps": 15}).train()
    assert pushes() == ["a"] * 3


# Lightning


class Logging(Module):
    stop_at = None

    def training_step(self, batch):
        self.log("rate", self.trainer.optimizers[0].param_groups[0]["lr"])
        self.trainer.should_stop = self.global_step + 1 == self.stop_at
        return super().training_step(batch)

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, total_iters=20)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def fit(name, logger, stop_at=None, **options):
    options = OPTIONS | {"learner_id": name} | options
    callbacks = [] if name == "plain" else [for_lightning.GradientMailCallback(RUN, **options)]
    module = Logging()
    module.stop_at = stop_at
    trainer = L.Trainer(
        **QUIET | {"logger": logger}, max_epochs=1, log_every_n_steps=1, callbacks=callbacks
    )
    trainer.fit(module, DataLoader(rows(40), 2), DataLoader(rows(4), 2))
    return trainer


def column(folder, name):
    with Path(folder, "metrics.csv").open() as file:
        return [
            (int(row["step"]), float(row[name])) for row in csv.DictReader(file) if row.get(name)
        ]


def test_a_named_csv_logger_keeps_each_nodes_rows_at_the_runs_steps():
    fit("plain", CSVLogger("logs", version="plain"))
    fit("a", CSVLogger("logs", version="v1"), stop_at=8)
    logger = CSVLogger("logs", version="v1")
    trainer = fit("b", logger)
    trainer.validate(trainer.lightning_module, DataLoader(rows(4), 2), verbose=False)
    plain, first = (f"logs/lightning_logs/{version}" for version in ("plain", "v1"))
    assert logger.log_dir == f"{first}_node-b"
    assert column(first, "rate") + column(logger.log_dir, "rate") == column(plain, "rate")
    assert [step for step, _ in column(logger.log_dir, "held_out")] == [19, 20]
    assert column(logger.log_dir, SAMPLES)[-1] == (20, 40)
    assert "log_metrics" not in vars(logger)


@pytest.mark.parametrize(
    ("name", "options", "expected"),
    [
        ("a", {}, "version_3"),
        (None, {}, "version_3_node-"),
        ("b", {"manage_outputs": False}, "version_3"),
    ],
)
def test_a_restart_keeps_its_folder_and_its_loggers_options(name, options, expected):
    fit("a", TensorBoardLogger("logs", version=3, sub_dir="s", prefix="p"), stop_at=8)
    logger = TensorBoardLogger("logs", version=3, sub_dir="s", prefix="p")
    fit(name, logger, **options)
    version, inner = Path(logger.log_dir).parts[-2:]
    assert (version[: len("version_3_node-")], inner) == (expected, "s")
    assert b"p-rate" in max(Path(logger.log_dir).glob("events.*")).read_bytes()


def restart_unnamed(stop_at):
    fit(None, CSVLogger("logs", version="v1"), stop_at)


def test_a_restart_without_a_name_keeps_its_folder():
    for stop_at in (8, None):
        with Forked(restart_unnamed, stop_at) as process:
            assert process.wait() == 0
    assert column("logs/lightning_logs/v1", "rate")[-1][0] == 19
    assert not any(Path("logs").rglob("*_node-*"))


def test_a_node_without_a_name_leaves_a_live_nodes_log_alone():
    with ExitStack() as undo:
        first, second = (suffix_for("logs", "v1", RUN, None, undo) for _ in range(2))
    assert (first, second[:6]) == ("", "_node-")


def test_a_new_run_gets_the_version_that_an_earlier_run_had():
    fit("a", CSVLogger("logs", version="v1"))
    Path(RUN).rename("old")
    logger = CSVLogger("logs", version="v1")
    fit("b", logger)
    assert logger.version == "v1"


def test_gradientmail_run_keeps_the_logs_apart_too(request):
    fit("a", CSVLogger("logs", version="v1"), stop_at=8)
    adopting(RUN, request)("--node", "b")
    logger = CSVLogger("logs", version="v1")
    fit("plain", logger)
    assert [step for step, _ in column(logger.log_dir, "rate")] == list(range(8, 20))
    assert len(column("logs/lightning_logs/v1", "rate")) == 8


class Reporting(Logging):
    def on_fit_end(self):
        (callback,) = [each for each in self.trainer.callbacks if hasattr(each, "session")]
        Path(f"{self.global_rank}.json").write_text(json.dumps(callback.is_main))


def fit_in_forks():
    callback = for_lightning.GradientMailCallback(RUN, **OPTIONS)
    options = QUIET | {"strategy": "ddp_fork", "devices": 2, "max_epochs": 1}
    L.Trainer(**options, callbacks=[callback]).fit(Reporting(), DataLoader(rows(8), 2))
    with pytest.raises(RuntimeError, match="on_fit_end"):
        _ = callback.is_main


def test_only_the_first_rank_is_main_and_a_process_that_forks_the_ranks_is_told():
    with Forked(fit_in_forks, parent=True) as process:
        assert process.wait() == 0
    assert [json.loads(Path(f"{rank}.json").read_text()) for rank in (0, 1)] == [True, False]
