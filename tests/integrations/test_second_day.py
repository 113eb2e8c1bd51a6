"""A trainer that is started again: after a preemption, after the run's end, and in a fork."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import threading
from collections import Counter
from pathlib import Path

import lightning as L
import pytest
import torch
import transformers as hf
from peft import LoraConfig, get_peft_model
from tests.integrations import kit, test_plain_script, test_transformers
from tests.integrations.kit import RUN
from tests.integrations.test_plain_script import (
    EXAMPLES,
    Script,
    in_both_trainers,
    lightning,
    node,
    progress,
    three_nodes,  # noqa: F401 - a fixture
    transformers,
)
from tests.integrations.test_run import each_trainer, launch  # noqa: F401 - a fixture
from tests.session.ranks.launch import on_ranks

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.integrations.transformers import GradientMailCallback


class WithAdam(Script):
    """Notes how many steps its optimizer had made before each."""

    rate = 0.01

    def __init__(self, **options):
        super().__init__(**node().options | options)
        self.adam_steps = []

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), self.rate)
        steps = self.trainer.estimated_stepping_batches
        linear = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps)
        return [optimizer], [{"scheduler": linear, "interval": "step"}]

    def on_before_optimizer_step(self, optimizer):
        super().on_before_optimizer_step(optimizer)
        self.adam_steps.append(int(optimizer.state.get(self.weight, {}).get("step", 0)))


def at_rate(rate, train, **arguments):
    script = WithAdam(changes=["lr"])
    script.rate = rate
    return train(script, **arguments | ({"learning_rate": rate} if train is transformers else {}))


def newest_checkpoint():
    found = [*Path().rglob("*.ckpt"), *Path().glob("out/checkpoint-*")]
    return str(max(found, key=lambda path: path.stat().st_mtime_ns))


def fork(total):
    Path(RUN).rename("parent")
    assert main(["fork", "parent", RUN, "--set", f"total_samples={total}"]) == 0


# The same line resumes


@in_both_trainers
def test_the_same_line_goes_on_with_the_optimizer_of_the_newest_checkpoint(train):
    plain = train(Script())
    first = train(WithAdam(dies_at=24))
    second = train(WithAdam())
    assert second.adam_steps == list(range(24, 36))
    assert first.rates + second.rates == plain.rates
    assert first.examples() + second.examples() == plain.examples()


@in_both_trainers
def test_a_checkpoint_does_not_undo_a_change_of_the_rate(train):
    train(WithAdam(dies_at=24))
    second = at_rate(0.003, train)
    assert (second.adam_steps[0], second.rates[0]) == (0, 0.001)


@in_both_trainers
def test_a_checkpoint_of_another_run_is_not_resumed(train):
    train(WithAdam(dies_at=24))
    Path(RUN).rename("other")
    train(WithAdam(dies_at=2))
    assert train(WithAdam()).adam_steps == list(range(34))


@in_both_trainers
@pytest.mark.parametrize("is_chosen", [False, True])
def test_a_node_with_a_larger_batch_finishes_the_run(train, is_chosen):
    first = train(WithAdam(dies_at=24))
    second = train(WithAdam(), size=8, resume=newest_checkpoint() if is_chosen else None)
    assert second.adam_steps == [24, 25, 26]
    assert second.rates == pytest.approx([0.01 * left / 9 for left in (3, 2, 1)], abs=1e-8)
    assert first.examples() + second.examples() == Counter(3 * list(range(EXAMPLES)))
    assert progress() == 1


def test_lightning_finishes_the_run_with_a_larger_batch_from_inside_its_last_epoch():
    def saver():
        return L.pytorch.callbacks.ModelCheckpoint(every_n_train_steps=4)

    lightning(WithAdam(dies_at=28), saver())
    assert lightning(WithAdam(), saver(), size=8).adam_steps == [28, 29]
    assert progress() == 1


@in_both_trainers
@pytest.mark.parametrize(("name", "is_chosen"), [("a", False), (None, False), ("a", True)])
def test_a_checkpoint_that_is_ahead_of_the_run_finishes_it(train, name, is_chosen, monkeypatch):
    """The snapshot of step 10 is committed only after the checkpoint of step 12."""
    is_saved = threading.Event()
    put = gm.FilesystemMailbox.put_if_absent

    async def put_rounds_late(mailbox, key, data):
        if key.startswith("rounds/"):
            await asyncio.to_thread(is_saved.wait, 60)
        return await put(mailbox, key, data)

    class First(WithAdam):
        def forward(self, labels):
            if self.checkpoints:
                is_saved.set()
            return super().forward(labels)

    monkeypatch.setattr(gm.FilesystemMailbox, "put_if_absent", put_rounds_late)
    algorithm = gm.DiLoCo.auto(sync_every=10, sync_warmup=0, fragments=1, overlap_steps=3)
    train(First(dies_at=13, algorithm=algorithm, learner_id=name))
    assert progress() == 10 / 36
    second = WithAdam(algorithm=algorithm, learner_id=name)
    train(second, resume=newest_checkpoint() if is_chosen else None)
    assert second.adam_steps == [*range(12, 38)], "the commit has replaced two steps"
    assert progress() == 1


def test_lightning_keeps_its_best_file_although_each_start_has_a_new_version_of_the_logs():
    def fit(script):
        saver = L.pytorch.callbacks.ModelCheckpoint(monitor="held_out", save_last=True)
        lightning(script, saver, logger=L.pytorch.loggers.CSVLogger("./logs"))
        return Path(saver.best_model_path)

    best = fit(WithAdam(dies_at=24))
    best_of_run = fit(second := WithAdam())
    assert best_of_run.parent == best.parent
    assert second.adam_steps[0] in (12, 24)  # Lightning 2.6 saves the last file only with a best
    names = {path.name for path in Path().rglob("*.ckpt")}
    assert names == {best.name, "last.ckpt", best_of_run.name}


def test_early_stopping_keeps_its_patience_over_a_restart():
    def stopping(script):
        patience = hf.EarlyStoppingCallback(3)
        return transformers(script, patience, load_best_model_at_end=True, num_train_epochs=6)

    stopping(node(dies_at=40))
    assert stopping(node()).evaluations[0] == 8
    assert progress() < 0.7


def stopping(train, script, patience=1, folder="out", **arguments):
    if train is lightning:
        stopper = L.pytorch.callbacks.EarlyStopping("held_out", patience=patience)
        return train(script, stopper, max_epochs=6, default_root_dir=folder, **arguments)
    options = {"num_train_epochs": 6, "load_best_model_at_end": True, "output_dir": folder}
    return train(script, hf.EarlyStoppingCallback(patience), **options | arguments)


@in_both_trainers
def test_a_run_whose_node_has_stopped_early_is_finished_and_stays_so(train):
    first = stopping(train, node())
    assert progress() < 0.7
    assert main(["status", RUN]) == 0
    contributions = kit.participants()
    for _ in range(2):
        events = []
        second = stopping(train, node(callbacks=[events.append]))
        assert len(second.rates) == 1  # the step that it discards
        assert torch.equal(second.weight, first.weight)
        assert second.checkpoints == []
        assert not kit.of_kind(events, gm.events.NothingShared)
        assert sum("raise the patience" in str(event) for event in events) == 1
    assert kit.participants() == contributions


@in_both_trainers
@pytest.mark.parametrize("size", [2, 4])
def test_a_machine_that_comes_after_an_early_stop_gets_the_runs_model(train, size):
    first = stopping(train, node())
    result = kit.commit(Script())
    late = stopping(train, node(), folder="late", size=size)
    assert len(late.rates) == 1
    assert kit.same(kit.weights(late), kit.weights(first))
    assert kit.same(kit.commit(Script()), result)
    assert late.checkpoints
    assert main(["status", RUN]) == 0


@in_both_trainers
def test_a_run_that_has_stopped_early_goes_on_with_more_patience(train, capsys):
    stopping(train, node())
    stopping(train, node())
    assert progress() < 0.7
    for command in ("status", "list"):
        capsys.readouterr()
        assert main([command, RUN]) == 0
        assert "stopped early" in capsys.readouterr().out
    stopping(train, node(), patience=100)
    assert progress() == 1


@in_both_trainers
@pytest.mark.parametrize("difference", ["resume", "second fit"])
def test_after_an_early_stop_another_stage_still_trains(train, difference):
    script = stopping(train, node())
    steps = len(kit.participants())
    stopping(train, script if difference == "second fit" else node(resume=False))
    assert len(kit.participants()) >= steps + 11


@in_both_trainers
def test_after_an_early_stop_a_lower_rate_trains_on(train):
    stopping(train, WithAdam())
    script = WithAdam(changes=["lr"])
    script.rate = 0.001
    arguments = {"learning_rate": script.rate} if train is transformers else {}
    assert len(stopping(train, script, **arguments).rates) >= 12


def test_lightning_stays_stopped_after_it_has_reached_a_threshold():
    def fit(threshold):
        stopper = L.pytorch.callbacks.EarlyStopping("held_out", stopping_threshold=threshold)
        return len(lightning(node(), stopper).rates)

    assert [fit(2.0), fit(2.0), fit(0.5)] == [12, 1, 24]


def stopping_ranks(folder):
    rank = str(torch.distributed.get_rank())
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
    steps = []
    for train, arguments in [(lightning, {"devices": 2, "strategy": "ddp"}), (transformers, {})]:
        os.chdir(folder / train.__name__)
        steps += [len(stopping(train, node(), size=1, **arguments).rates) for _ in range(2)]
    return steps


def test_the_ranks_of_a_node_stay_stopped_together(tmp_path):
    for name in ("lightning", "transformers"):
        (tmp_path / name).mkdir()
    assert on_ranks(2, stopping_ranks, tmp_path) == [[24, 1, 25, 1]] * 2


def test_a_run_that_a_time_limit_has_stopped_goes_on():
    def stop(trainer, *_):
        trainer.should_stop = trainer.global_step == 12

    def patient():
        return L.pytorch.callbacks.EarlyStopping("held_out", patience=5)

    lightning(node(), patient(), L.pytorch.callbacks.LambdaCallback(on_train_batch_end=stop))
    assert main(["status", RUN]) == 0
    assert len(lightning(node(), patient()).rates) == 24
    assert progress() == 1


def test_adapters_go_on_from_the_commit_and_not_from_an_older_checkpoint():
    def train(*callbacks):
        adapted = get_peft_model(kit.language_model(), LoraConfig(task_type="CAUSAL_LM"))
        ours = GradientMailCallback(RUN, **node().options)
        return test_transformers.trained(ours, *callbacks, model=adapted, save_steps=2)

    with pytest.raises(ZeroDivisionError):
        train(test_transformers.at("on_step_begin", 3, test_transformers.fail))
    expected = get_peft_model(kit.language_model(), LoraConfig(task_type="CAUSAL_LM"))
    gm.align(expected, RUN)
    began = []

    class Beginning(hf.TrainerCallback):
        def on_step_begin(self, args, state, control, model, **_):
            began.append((state.global_step, kit.same(kit.weights(model), kit.weights(expected))))

    train(Beginning())
    assert began == [(2, True), (3, False), (4, False)]


def test_a_node_that_finds_another_nodes_checkpoint_in_the_folder_takes_its_own():
    transformers(WithAdam(learner_id="a", dies_at=12))
    transformers(WithAdam(learner_id="b", dies_at=4), save_strategy="steps", save_steps=4)
    second = transformers(WithAdam(learner_id="b"), resume=True)
    assert second.adam_steps[0] == 4
    assert [path.name for path in Path("out").glob("checkpoint-*")] == ["checkpoint-12"]


def resuming_ranks(folder):
    kit.let_cpu_ranks_resume()
    [[evaluations]] = [test_plain_script.late_ranks(folder, [(transformers, "trainer", {})])]
    return evaluations


def test_the_ranks_of_a_node_resume_together(tmp_path, monkeypatch):
    (tmp_path / "0").mkdir()
    monkeypatch.chdir(tmp_path / "0")
    transformers(node(dies_at=24))
    assert on_ranks(2, resuming_ranks, tmp_path) == [[12], [12]]
    assert json.loads(Path("out/checkpoint-36/gradientmail.json").read_text())["ranks"] == 2


# A finished run


def files_of_the_run():
    return {
        path for path in Path(RUN).rglob("*") if "catalog" in path.parts or "jobs" in path.parts
    }


@in_both_trainers
@pytest.mark.parametrize("is_chosen", [False, True])
def test_the_same_job_gets_the_result_and_changes_no_checkpoint(train, is_chosen):
    first = train(node())
    second = train(node(), resume=newest_checkpoint() if is_chosen else None)
    assert torch.equal(second.weight, first.weight)
    assert second.checkpoints == []


@in_both_trainers
@pytest.mark.parametrize("difference", ["steps", "data", "rate"])
def test_another_job_is_refused_and_leaves_no_trace(train, difference, monkeypatch):
    train(WithAdam())
    before = files_of_the_run(), newest_checkpoint()
    if difference == "data":
        rows = [{"labels": -number} for number in range(EXAMPLES)]
        monkeypatch.setattr(test_plain_script, "table", lambda count: rows[:count])
    with pytest.raises(gm.RunConfigMismatch, match=r"(?s)new address.*gm.fork"):
        at_rate(
            0.02 if difference == "rate" else 0.01,
            train,
            **{"max_steps": 20} if difference == "steps" else {},
        )
    assert (files_of_the_run(), newest_checkpoint()) == before
    assert main(["status", RUN]) == 0


def test_without_logging_a_warning_names_the_library():
    imports = "import logging; from gradientmail import Session"
    code = f"{imports}; logging.getLogger('gradientmail').warning('%d%%', 5)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stderr == "gradientmail: 5%\n"


# Continuing


@in_both_trainers
def test_a_fork_reads_appended_examples_first(train, monkeypatch):
    one_epoch = {"max_epochs" if train is lightning else "num_train_epochs": 1}
    train(node(), **one_epoch)
    fork(EXAMPLES + 10)
    monkeypatch.setattr(test_plain_script, "EXAMPLES", EXAMPLES + 10)
    assert train(node(), **one_epoch).examples() == Counter(range(EXAMPLES, EXAMPLES + 10))
    assert main(["status", RUN]) == 0


@in_both_trainers
@pytest.mark.parametrize("is_chosen", [False, True])
def test_a_fork_with_more_epochs_goes_on_in_the_longer_schedule(train, is_chosen):
    five_epochs = {"max_epochs" if train is lightning else "num_train_epochs": 5}
    train(node())
    checkpoint = newest_checkpoint() if is_chosen else None
    fork(5 * EXAMPLES)
    longer = train(node(), resume=checkpoint, **five_epochs)
    assert longer.rates == train(Script(), **five_epochs).rates[36:]
    assert main(["status", RUN]) == 0


# Fractions


FRACTIONS = {
    "eval_strategy": "steps",
    "save_strategy": "steps",
    "eval_steps": 0.25,
    "save_steps": 0.25,
}


def test_one_node_evaluates_and_saves_at_the_fractions_of_the_plain_script():
    assert (
        transformers(node(), **FRACTIONS).timeline()
        == transformers(Script(), **FRACTIONS).timeline()
    )


@pytest.mark.usefixtures("three_nodes")
def test_one_of_three_nodes_evaluates_and_saves_after_each_fraction_of_the_run():
    third = transformers(node(), **FRACTIONS)
    assert third.evaluations == third.checkpoints == [3, 6, 9, 12]


# Signals, and ends before the run's


@each_trainer
@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGTERM])
def test_a_handler_of_the_script_gets_its_signal(train, number, launch, steps):  # noqa: F811
    def signal_in_third_step(*_):
        if len(steps) == 2:
            signal.raise_signal(number)

    launch()
    model = kit.language_model()
    model.register_forward_hook(signal_in_third_step)
    handled = []
    earlier = signal.signal(number, lambda *_: handled.append(len(steps)))
    try:
        train(model)
    except SystemExit as ending:
        handled.append(ending.code)
    finally:
        signal.signal(number, earlier)
    assert handled == ([2] if number == signal.SIGHUP else [3, 143])


@in_both_trainers
def test_a_node_that_ends_just_before_the_run_says_so_and_goes_on_when_started_again(train, caplog):
    train(node(total_samples=3 * EXAMPLES + 4))
    assert "94% of the run" in caplog.text
    caplog.clear()
    assert len(train(node(total_samples=3 * EXAMPLES + 4)).batches) == 2
    assert "of the run" not in caplog.text


@in_both_trainers
def test_a_script_that_cuts_its_epochs_short_is_told_so_and_does_not_fail(train, caplog):
    class EndsEpochs(hf.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_epoch_stop |= state.global_step % 4 == 0

    script = node()
    script.on_train_batch_start = lambda batch, index: -1 if index == 4 else None
    train(script, *[EndsEpochs()] * (train is transformers))
    assert len(script.batches) <= 12
    assert progress() == len(script.batches) / 36
    assert "% of the run" in caplog.text


@in_both_trainers
def test_a_node_that_no_longer_shards_its_data_makes_only_the_rest_of_the_job(train):
    train(node(dies_at=24))
    assert len(train(node(deal=False, resume=False)).batches) == 12
    assert progress() == 1


# What a restart must not take over, or lose


@in_both_trainers
def test_a_finished_run_leaves_checkpoints_alone_that_name_no_origin(train):
    """As those of version 0.6.0 do."""

    def job():
        if train is lightning:
            saver = L.pytorch.callbacks.ModelCheckpoint("out", save_weights_only=True)
            return train(node(), saver)
        return train(node(), save_total_limit=2, load_best_model_at_end=True)

    def files():
        return {path: path.read_bytes() for path in Path("out").rglob("*") if path.is_file()}

    job()
    for path in [*Path("out").rglob("gradientmail.json"), *Path("out").glob("_gradientmail*")]:
        path.unlink()
    before = files()
    job()
    after = {path: data for path, data in files().items() if not path.name.startswith("_")}
    assert after == before


def test_lightning_keeps_its_best_file_of_weights_only_over_a_restart():
    class Worsening(WithAdam):
        def validation_step(self, batch):
            self.log("held_out", -self.weight[0], batch_size=1)

    def fit(script):
        options = {"save_weights_only": True, "enable_version_counter": False}
        lightning(script, L.pytorch.callbacks.ModelCheckpoint("out", "best", "held_out", **options))
        return Path("out/best.ckpt").read_bytes()

    assert fit(Worsening(dies_at=14)) == fit(Worsening())


def test_a_script_that_resumes_after_a_time_limit_reads_undealt_data_on():
    class Rows(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(test_plain_script.table(100))

    class TimeLimit(hf.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= state.global_step == 4

    def job(resume):
        script = node(deal=False)
        ours = GradientMailCallback(RUN, **script.options)
        options = {"max_steps": 8, "save_steps": 4, "per_device_train_batch_size": 1}
        trainer = test_transformers.trainer_with(
            TimeLimit(), ours, model=script, data=Rows(), **options
        )
        trainer.train(resume)
        return script.batches

    assert job(None) + job(True) == [[row] for row in range(8)]


def test_a_checkpoint_of_another_kind_of_optimizer_is_not_loaded():
    class WithAdamax(WithAdam):
        def configure_optimizers(self):
            optimizer = torch.optim.Adamax(self.parameters(), self.rate)
            return {"optimizer": optimizer}

    lightning(WithAdam(dies_at=24))
    assert lightning(WithAdamax(changes=["optimizer", "schedulers"])).adam_steps == list(range(12))


def test_another_schedule_is_another_job():
    transformers(node())
    with pytest.raises(gm.RunConfigMismatch, match="another job"):
        transformers(node(), warmup_steps=5)


def test_a_second_fit_in_one_run_makes_all_its_epochs():
    lightning(node(total_samples=3 * EXAMPLES), max_epochs=1)
    second = lightning(node(total_samples=3 * EXAMPLES), max_epochs=2)
    assert len(second.rates) == 24
