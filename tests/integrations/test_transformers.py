"""The callback for ``Trainer``. A test marked ``trap`` also shows that the obvious one fails."""

import inspect
import json
from pathlib import Path

import pytest
import torch
from datasets import Dataset
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file
from tests.integrations import kit
from tests.integrations.kit import LOCKSTEP, RUN, commit, language_model, rows, same, weights
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

import gradientmail as gm
from gradientmail.integrations.transformers import GradientMailCallback


class Naive(TrainerCallback):
    def __init__(self, mailbox, **options):
        self.open = lambda model: gm.Session(model, mailbox, **options)

    def on_train_begin(self, args, state, control, model, **_):
        self.session = self.open(model)

    def on_step_end(self, args, state, control, **_):
        self.session.step(samples=args.train_batch_size * args.gradient_accumulation_steps)

    def on_log(self, args, state, control, logs, **_):
        logs["gradientmail/round"] = self.session.rounds_seen

    def on_train_end(self, args, state, control, **_):
        self.session.close()


trap = kit.passes_only(GradientMailCallback, Naive)

ARGUMENTS = {
    "output_dir": "out",
    "per_device_train_batch_size": 2,
    "learning_rate": 0.01,
    "lr_scheduler_type": "constant",
    "max_steps": 6,
    "logging_steps": 1,
    "report_to": "none",
    "disable_tqdm": True,
    "use_cpu": True,
    "bf16": False,
}
BEST = {"eval_strategy": "steps", "eval_steps": 3, "save_steps": 3, "load_best_model_at_end": True}
BY_EPOCH = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}


def trainer_with(*callbacks, model=None, data=None, **arguments):
    """An epoch has three steps."""
    return Trainer(
        model or language_model(),
        TrainingArguments(**ARGUMENTS | arguments),
        train_dataset=data or rows(6),
        eval_dataset=rows(4),
        callbacks=list(callbacks),
    )


def trained(*callbacks, **arguments):
    trainer = trainer_with(*callbacks, **arguments)
    trainer.train()
    return trainer


def saved(step):
    path = Path(f"out/checkpoint-{step}/model.safetensors")
    assert path.exists()
    return load_file(path)


def logged(trainer, name):
    return [row[name] for row in trainer.state.log_history if name in row]


def at(event, step, action):
    """A callback that calls ``action(control)`` at that event of that step."""

    def hook(self, args, state, control, **_):
        if state.global_step == step:
            action(control)

    return type("At", (TrainerCallback,), {event: hook})()


def stop(control):
    control.should_training_stop = True


def fail(*_):
    raise ZeroDivisionError


@trap
def test_tokens_and_loss_are_counted_through_accumulation(callback, steps):
    trainer = trained(
        callback(RUN, **LOCKSTEP), data=rows(11), gradient_accumulation_steps=2, **BEST
    )
    assert sum(part["tokens"] for part in kit.participants()) == 2 * kit.labelled(rows(11))
    assert [loss for _, loss in steps] == pytest.approx(logged(trainer, "loss"), abs=1e-3)


@pytest.mark.parametrize(("count", "counted"), [("samples", [4, 3]), (lambda _: 0, [1, 1])])
def test_count_chooses_the_unit(steps, count, counted):
    callback = GradientMailCallback(RUN, count=count, **LOCKSTEP)
    trained(callback, data=rows(7), gradient_accumulation_steps=2, max_steps=2)
    assert [samples for samples, _ in steps] == counted


@trap
@pytest.mark.parametrize("arguments", [{"eval_strategy": "steps", "eval_steps": 4}, BY_EPOCH])
def test_the_last_checkpoint_and_its_metrics_are_the_commit(callback, arguments):
    trainer = trained(callback(RUN, **LOCKSTEP), **arguments)
    assert same(saved(6), commit(trainer.model))
    assert logged(trainer, "eval_loss")[-1] == pytest.approx(trainer.evaluate()["eval_loss"])


@trap
def test_the_best_model_is_not_overwritten(callback):
    trainer = trained(callback(RUN, **LOCKSTEP), greater_is_better=True, **BEST)
    assert same(weights(trainer.model), saved(3))


@trap
@pytest.mark.parametrize("arguments", [BEST, BY_EPOCH])
def test_early_stopping_keeps_what_it_measured_and_saves_the_commit(callback, arguments):
    early = EarlyStoppingCallback(early_stopping_threshold=10.0)  # stops at a best step, the sixth
    trainer = trained(callback(RUN, **LOCKSTEP), early, max_steps=30, **arguments)
    losses = logged(trainer, "eval_loss")
    assert trainer.evaluate()["eval_loss"] == pytest.approx(min(losses))
    assert trainer.state.global_step == 7
    assert same(saved(7), commit(language_model()))
    trainer.model.load_state_dict(saved(6))
    assert trainer.evaluate()["eval_loss"] == pytest.approx(losses[1])


@pytest.mark.parametrize(
    ("event", "last"), [("on_step_end", 3), ("on_epoch_end", 3), ("on_log", 4), ("on_save", 4)]
)
def test_any_callback_may_stop_the_training(event, last):
    trainer = trained(GradientMailCallback(RUN, **LOCKSTEP), at(event, 3, stop), save_steps=3)
    assert trainer.state.global_step == last
    assert same(saved(last), commit(language_model()))


def test_a_stop_after_the_best_checkpoint_was_saved_leaves_it_alone():
    trainer = trained(GradientMailCallback(RUN, **LOCKSTEP), at("on_epoch_end", 3, stop), **BEST)
    assert trainer.evaluate()["eval_loss"] == pytest.approx(trainer.state.best_metric)
    assert not same(saved(3), commit(language_model()))


def test_a_last_epoch_that_is_cut_short_ends_with_the_commit():
    cut = at("on_step_end", 5, lambda control: setattr(control, "should_epoch_stop", True))
    trained(GradientMailCallback(RUN, **LOCKSTEP), cut)
    assert same(saved(5), commit(language_model()))


def test_gradientmail_stop_ends_the_training():
    ask = at("on_step_end", 1, lambda _: kit.ask_to_stop(after_round=2))
    trainer = trained(GradientMailCallback(RUN, **LOCKSTEP), ask, max_steps=400)
    assert 12 <= trainer.state.global_step < 400
    assert same(saved(trainer.state.global_step), commit(language_model()))


@trap
def test_metrics_reach_tensorboard(callback):
    trainer = trained(callback(RUN, **LOCKSTEP), report_to="tensorboard")
    curves = kit.curves("out")
    assert curves.get("train/gradientmail/round") == {1: -1, 2: -1, 3: -1, 4: 0, 5: 0, 6: 1}
    assert curves["train/gradientmail/learners"][6] == 1
    assert logged(trainer, "gradientmail/round")[-1] == 1


@trap
def test_metrics_reach_wandb(callback, wandb):
    with wandb.init() as run:
        trained(callback(RUN, **LOCKSTEP), report_to="wandb")
        assert run.summary.get("train/gradientmail/round") == 1


def interrupted(callback, **arguments):
    """Leaves the checkpoint of step 6, two steps after a commit."""
    with pytest.raises(ZeroDivisionError):
        trained(callback, at("on_step_begin", 7, fail), max_steps=10, save_steps=6, **arguments)
    callback.session.__exit__(ZeroDivisionError, None, None)


@trap
def test_a_resumed_training_ends_where_an_unbroken_one_does(callback):
    data = rows(1) * 6
    unbroken = trained(callback("other", **LOCKSTEP), data=data, max_steps=10, save_strategy="no")
    interrupted(callback(RUN, **LOCKSTEP), data=data)
    Path("out/checkpoint-6").rename("moved")
    trainer = trainer_with(model=language_model(1), data=data, max_steps=10)
    trainer.add_callback(callback(RUN, **LOCKSTEP))
    trainer.train("moved")
    assert same(weights(trainer.model), weights(unbroken.model))


@pytest.mark.parametrize("damaged", [False, True])
def test_a_state_that_is_of_no_use_is_reported_and_left_out(damaged, caplog):
    interrupted(GradientMailCallback("other", **LOCKSTEP))
    if damaged:
        Path("out/checkpoint-6/gradientmail.pt").write_bytes(b"PK")
    trainer_with(GradientMailCallback(RUN, **LOCKSTEP), max_steps=8).train(True)
    assert ("cannot be read" if damaged else "another run") in caplog.text
    assert same(saved(8), commit(language_model()))


def test_the_last_checkpoint_has_no_state_and_can_be_resumed():
    callback = GradientMailCallback(RUN, **LOCKSTEP)
    interrupted(callback)
    trainer = trained(callback)
    assert not Path("out/checkpoint-6/gradientmail.pt").exists()
    trainer.args.max_steps = 9
    trainer.train(True)
    assert [part["steps"] for part in kit.participants()] == [4, 4, 2, 3]


if "enable_jit_checkpoint" in inspect.signature(TrainingArguments).parameters:

    def test_a_preempted_trainer_saves_the_state_and_waits_for_nothing():
        callback = GradientMailCallback(RUN, **LOCKSTEP)
        trainer = trainer_with(callback, enable_jit_checkpoint=True)
        (jit,) = (c for c in trainer.callback_handler.callbacks if hasattr(c, "jit_manager"))
        trainer.add_callback(at("on_log", 2, lambda _: jit.jit_manager._enable_checkpoint()))
        trainer.train()
        assert torch.load("out/checkpoint-2/gradientmail.pt")["local_step"] == 2
        assert kit.participants() == []


def test_an_exception_in_a_step_ends_the_session_and_releases_the_trainer():
    events = []
    trainer = trainer_with(GradientMailCallback(RUN, callbacks=[events.append], **LOCKSTEP))
    trainer.compute_loss = patched = lambda *_, **__: fail()
    with pytest.raises(ZeroDivisionError):
        trainer.train()
    assert [event.clean for event in kit.of_kind(events, gm.events.Closed)] == [False]
    assert trainer.compute_loss is patched
    assert "training_step" not in vars(trainer)


def test_a_rerun_cell_ends_the_session_of_the_interrupted_trainer():
    events = []
    first = GradientMailCallback(RUN, callbacks=[events.append], **LOCKSTEP)
    with pytest.raises(ZeroDivisionError):
        trained(first, at("on_step_end", 2, lambda _: fail()))
    trained(GradientMailCallback(RUN, **LOCKSTEP))
    assert [event.clean for event in kit.of_kind(events, gm.events.Closed)] == [False]
    assert not [event for event in events if event.level >= 30]


def test_a_short_training_with_default_options_is_not_dropped():
    trained(GradientMailCallback(RUN, poll_interval=0.01), max_steps=2)
    before = weights(language_model())
    after = commit(language_model())
    assert not any(torch.equal(before[name], after[name]) for name in before)


def test_an_existing_run_keeps_its_options():
    kit.create_run(language_model(), **LOCKSTEP)
    trained(GradientMailCallback(RUN, poll_interval=0.01))
    assert [part["steps"] for part in kit.participants()] == [4, 2]


@trap
def test_the_saved_adapter_is_the_commit(callback):
    def adapted():
        return get_peft_model(language_model(), LoraConfig(task_type="CAUSAL_LM"))

    trained(callback(RUN, **LOCKSTEP), model=adapted())
    loaded = PeftModel.from_pretrained(language_model(), "out/checkpoint-6")
    assert same(weights(loaded), commit(adapted()))


def test_a_hyperparameter_search_is_refused():
    with pytest.raises(ValueError, match="trials"):
        trainer_with(GradientMailCallback(RUN)).train(trial={})


def test_wrong_options_are_refused_before_the_training():
    with pytest.raises(TypeError, match=r"no option 'sync_every'.*algorithm=gm.DiLoCo"):
        GradientMailCallback(RUN, sync_every=5)
    with pytest.raises(ValueError, match="not 'words'"):
        GradientMailCallback(RUN, count="words")


@pytest.mark.parametrize("kind", ["SFT", "DPO", "GRPO"])
def test_the_trainers_of_trl_commit_rounds_and_count_their_samples(kind, steps):
    import trl

    def reward(completions, **_):
        return [float(n % 2) for n in range(len(completions))]

    row, config, more = {
        "SFT": ({"text": "a b c d"}, {}, {}),
        "DPO": (
            {"prompt": "a b", "chosen": " c", "rejected": " d e"},
            {},
            {"ref_model": language_model()},
        ),
        "GRPO": (
            {"prompt": "a b"},
            {"num_generations": 2, "max_completion_length": 1, "beta": 0.0},
            {"reward_funcs": reward},
        ),
    }[kind]
    trainer = getattr(trl, f"{kind}Trainer")(
        language_model(),
        args=getattr(trl, f"{kind}Config")(**ARGUMENTS, **config, gradient_accumulation_steps=2),
        train_dataset=Dataset.from_list([row] * 8),
        processing_class=kit.tokenizer(),
        callbacks=[GradientMailCallback(RUN, **LOCKSTEP)],
        **more,
    )
    trainer.train()
    assert same(saved(6), commit(language_model()))
    assert [loss for _, loss in steps] == pytest.approx(logged(trainer, "loss"), abs=1e-3)
    assert logged(trainer, "gradientmail/round")[-1] == 1
    # Four rows a step. The batches of DPO have a completion_mask since TRL 1; before, pairs count.
    per_row = {"SFT": 5, "DPO": 1 if trl.__version__ < "1" else 5, "GRPO": 1}[kind]
    assert {samples for samples, _ in steps} == {4 * per_row}


@pytest.mark.parametrize(
    ("trainer", "adapts", "kind"),
    [("SFT", True, "rda"), ("SFT", False, "spectral"), ("DPO", True, "rda"), ("DPO", False, "rda")],
)
def test_adapters_and_preference_training_are_fine_tuning(trainer, adapts, kind):
    import trl
    from peft import LoraConfig

    row = (
        {"text": "a b c"} if trainer == "SFT" else {"prompt": "a", "chosen": " b", "rejected": " c"}
    )
    more = {"ref_model": language_model()} if trainer == "DPO" else {}
    getattr(trl, f"{trainer}Trainer")(
        language_model(),
        **{"peft_config": LoraConfig(r=2, task_type="CAUSAL_LM")} if adapts else more,
        args=getattr(trl, f"{trainer}Config")(**ARGUMENTS),
        train_dataset=Dataset.from_list([row] * 8),
        processing_class=kit.tokenizer(),
        callbacks=[GradientMailCallback(RUN)],
    ).train()
    assert json.loads(Path(RUN, "manifest.json").read_bytes())["algorithm"]["merge"]["kind"] == kind


def test_an_old_accelerate_whose_eval_needs_a_schedule_free_optimizer_works(monkeypatch):
    wrapper = "accelerate.optimizer.AcceleratedOptimizer"
    monkeypatch.setattr(f"{wrapper}.eval", lambda self: self.optimizer.eval())  # as in 0.33
    trainer = trainer_with(GradientMailCallback(RUN, **LOCKSTEP))
    trainer.train()
    assert same(weights(trainer.model), commit(language_model()))


def test_an_optimizer_with_weights_for_evaluation_leaves_the_commit_alone():
    class ScheduleFree(torch.optim.SGD):
        is_training = False

        def train(self, mode=True):
            for group in self.param_groups:
                for parameter in group["params"]:
                    parameter.data += 0.25 * (mode - self.is_training)
            self.is_training = mode

        def eval(self):
            self.train(mode=False)

    trainer = trainer_with(GradientMailCallback(RUN, **LOCKSTEP), eval_strategy="epoch")
    trainer.optimizer = ScheduleFree(trainer.model.parameters())
    trainer.train()
    assert same(weights(trainer.model), commit(language_model()))


@pytest.mark.parametrize("disable_tqdm", [True, False])
def test_the_log_line_has_three_of_our_metrics_and_the_loggers_all(disable_tqdm, capsys):
    class Logger(TrainerCallback):
        def on_log(self, *_, logs, **__):
            self.names = {name for name in logs if name.startswith("gradientmail/")}

    trainer = trainer_with(GradientMailCallback(RUN, **LOCKSTEP), disable_tqdm=disable_tqdm)
    trainer.add_callback(logger := Logger())
    result = trainer.train()
    lines = capsys.readouterr().out.splitlines()
    assert max(line.count("gradientmail/") for line in lines) == 3
    assert "gradientmail/upload_bytes" in logger.names
    assert logger.names <= result.metrics.keys() & trainer.state.log_history[-1].keys()
