"""``gradientmail run`` with real trainers: as a whole, and the part inside a trainer's process."""

import runpy
import signal
import subprocess
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import lightning
import pytest
import pytorch_lightning
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from tests.docs.pages import snippets
from tests.features.sharding.test_loaders import Stream
from tests.integrations import kit
from tests.integrations.modules import QUIET, Module, Steps
from tests.integrations.test_data import Noting
from tests.launch.adopting import adopting
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments

import gradientmail as gm
from gradientmail.integrations import lightning as for_lightning
from gradientmail.integrations import pytorch_lightning as for_pytorch_lightning
from gradientmail.integrations import transformers as for_transformers
from gradientmail.integrations.launch.transformers import add_callback

ROWS = kit.rows(16)


@pytest.mark.parametrize(
    "name",
    [
        "trl",
        "lightning-killed",
        pytest.param("trl-preempted", marks=pytest.mark.full_size),
    ],
)
def test_an_unchanged_command_shares_an_epoch_between_two_nodes(name, tmp_path):
    trials = runpy.run_path(kit.ROOT / "benchmarks/tools/trials.py")
    programs = Path(sys.executable).parent
    outcome = trials["Nodes"](trials["TRIALS"][name], programs, tmp_path, examples=600).train()
    assert outcome.has_passed, outcome


TRAIN = """
import os, sys, torch
from tests.integrations import kit
from transformers import Trainer, TrainingArguments

folder = sys.argv[sys.argv.index("--output_dir") + 1]
arguments = TrainingArguments(folder, num_train_epochs=1, use_cpu=True, report_to="none")
model = kit.language_model()
Trainer(model, arguments, train_dataset=kit.rows(400)).train()
torch.save((os.environ["CUDA_VISIBLE_DEVICES"], kit.weights(model)), f"{folder}/result.pt")
"""


def test_the_recipe_with_one_node_for_each_gpu_leaves_one_model_in_each_folder(monkeypatch):
    page = (kit.ROOT / "docs/tools.md").read_text("utf-8")
    recipe = page.partition("## One node for each GPU")[2].split("```")[1].removeprefix("sh")
    Path("train.py").write_text(TRAIN)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")
    monkeypatch.setenv("PYTHONPATH", str(kit.ROOT))
    subprocess.run(["/bin/bash", "-c", recipe], check=True)
    results = dict(torch.load(f"out/gpu{gpu}/result.pt") for gpu in (0, 1))
    assert kit.same(results["0"], results["1"])
    assert not kit.same(results["0"], kit.weights(kit.language_model()))


def test_without_the_command_the_entry_points_add_and_import_nothing():
    code = """if True:
        import sys
        from importlib.metadata import entry_points
        for package in ("lightning.pytorch", "pytorch_lightning"):
            print(entry_points(group=f"{package}.callbacks_factory")["gradientmail"].load()())
        print("torch" in sys.modules)
    """
    assert subprocess.check_output([sys.executable, "-c", code]).split() == [b"[]", b"[]", b"False"]


@pytest.fixture
def launch(request):
    return adopting(kit.RUN, request)


def transformers_trainer(model):
    arguments = TrainingArguments(
        "out", num_train_epochs=1, per_device_train_batch_size=2, use_cpu=True, report_to="none"
    )
    return Trainer(model, arguments, train_dataset=ROWS)


def train_with_transformers(model, own=None):
    trainer = transformers_trainer(model)
    if own:
        trainer.add_callback(for_transformers.GradientMailCallback(**own))
    add_callback(trainer.callback_handler)  # as the import hook does
    trainer.train()


def train_with_lightning(package, integration, model, own=None):
    class Wrapper(Steps, package.LightningModule):
        def configure_callbacks(self):
            return [integration.GradientMailCallback(**own)] if own else []

    module = Wrapper()
    module.model = model
    package.Trainer(max_epochs=1, default_root_dir="out", **QUIET).fit(module, DataLoader(ROWS, 2))


each_trainer = pytest.mark.parametrize(
    "train",
    [
        train_with_transformers,
        partial(train_with_lightning, lightning, for_lightning),
        partial(train_with_lightning, pytorch_lightning, for_pytorch_lightning),
    ],
    ids=["transformers", "lightning", "pytorch_lightning"],
)


@each_trainer
def test_a_second_training_is_refused_and_keeps_its_model(train, launch):
    launch("--node", "named")
    train(kit.language_model())
    assert {part["learner"] for part in kit.participants()} == {"named"}
    second = kit.language_model(seed=1)
    with pytest.raises(gm.GradientMailError, match="second training"):
        train(second)
    assert kit.same(kit.weights(second), kit.weights(kit.language_model(seed=1)))


@each_trainer
def test_a_script_with_the_callback_gets_the_flags_and_no_second(train, launch, steps):
    folder = launch("--node", "named")
    with pytest.raises(gm.RunConfigMismatch, match="own"):
        train(kit.language_model(), own={"mailbox": "own"})
    train(kit.language_model(), own={"config": {"dropout": 0.1}})
    assert len(steps) == 8
    assert {part["learner"] for part in kit.participants()} == {"named"}
    assert folder.has_reached("joined")


@each_trainer
def test_a_refusal_shows_none_of_our_frames(train, launch):
    launch()
    train(kit.language_model())
    launch()
    with pytest.raises(gm.RunConfigMismatch, match="--restart") as raised:
        train(kit.language_model())
    assert {frame.filename for frame in traceback.extract_tb(raised.tb)} == {__file__}


@each_trainer
@pytest.mark.parametrize("own", [None, {"total_samples": "trainer"}])
def test_sigterm_saves_publishes_and_ends_the_script(train, own, launch, steps):
    def preempt_in_third_step(*_):
        if len(steps) == 2:
            signal.raise_signal(signal.SIGTERM)

    launch("--set", "sync_every=100", "sync_warmup=0", "fragments=1")
    model = kit.language_model()
    model.register_forward_hook(preempt_in_third_step)
    with pytest.raises(SystemExit, match="143"):
        train(model, own=own)
    assert [part["steps"] for part in kit.participants()] == [3]
    assert [*Path("out").glob("checkpoint-3"), *Path("out").rglob("*step=3.ckpt")]


@each_trainer
def test_a_stop_ends_the_script_and_its_restarts_with_a_status_of_its_own(train, launch):
    launch("--set", "sync_every=1", "sync_warmup=0", "fragments=1", "overlap_steps=0")
    model = kit.language_model()
    model.register_forward_hook(lambda *_: kit.ask_to_stop(0) or time.sleep(0.5))
    for _ in range(2):  # as under torchrun --max-restarts
        with pytest.raises(SystemExit, match="4"):
            train(model)


@pytest.mark.parametrize(
    ("flag", "first_step"), [("--total-samples", 2), ("--total-tokens", kit.labelled(ROWS[:2]))]
)
def test_flags_reach_a_trainer_on_another_thread_and_in_another_folder(
    flag, first_step, launch, steps, monkeypatch, tmp_path
):
    launch(flag, "1k", "--no-deal", "--set", "outer_lr=0.5")
    monkeypatch.chdir("runs")
    with ThreadPoolExecutor() as threads:
        threads.submit(train_with_lightning, lightning, None, kit.language_model()).result()
    assert steps[0][0] == first_step
    with gm.Session(Module(), tmp_path / kit.RUN) as session:
        assert session.algorithm.total_samples == 1000
        assert session.algorithm.outer_lr == 0.5


@pytest.mark.parametrize("heading", ["Unsloth", "Diffusers", "Ray Train"])
def test_a_recipe_trains_without_its_tool(heading):
    AcceleratorState._reset_state(reset_partial_state=True)
    model = kit.language_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    names = {
        "trainer": transformers_trainer(model),
        "make_trainer": lambda config: transformers_trainer(model),
        "accelerator": Accelerator(gradient_accumulation_steps=2),
        "args": SimpleNamespace(max_train_steps=8, num_train_epochs=1),
        "global_step": 0,
        "first_epoch": 0,
        "lr_scheduler": torch.optim.lr_scheduler.ConstantLR(optimizer),
        "unet": model,
        "optimizer": optimizer,
        "train_dataloader": DataLoader(ROWS, 2),
        "compute_loss": lambda batch: model(**batch).loss,
    }
    (recipe,) = snippets("docs/tools.md")[heading]
    exec(recipe.replace("s3://my-bucket/run", kit.RUN), names)
    if heading == "Ray Train":
        with ThreadPoolExecutor() as threads:
            threads.submit(names["train_func"], {"node": "a"}).result()
    assert not kit.same(kit.weights(model), kit.weights(kit.language_model()))
    assert kit.same(kit.weights(model), kit.commit(kit.language_model()))


def test_a_stream_of_lightning_is_dealt_and_advice_names_flags(launch, capsys):
    def fit(rows):
        launch("--total-samples", "1000")
        trainer = lightning.Trainer(max_steps=5, **QUIET)
        trainer.fit(model := Noting(None), DataLoader(Stream(rows), 2))
        return model.read

    rows = [{"row": row} for row in range(60)]
    assert fit(rows) + fit(rows) == list(range(20))
    fit(rows[::-1])
    said = capsys.readouterr().err
    assert "--deal NAME" in said
    assert "deal=" not in said
