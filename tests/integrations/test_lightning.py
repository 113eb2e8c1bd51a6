"""The callback for Lightning. A test marked ``trap`` also shows that the obvious one fails."""

import copy
import inspect
import pickle
import signal
from contextlib import suppress
from pathlib import Path

import lightning as L
import pytest
import torch
from lightning.pytorch.callbacks import (
    EarlyStopping,
    LambdaCallback,
    ModelCheckpoint,
    OnExceptionCheckpoint,
    Timer,
)
from lightning.pytorch.loggers import TensorBoardLogger, WandbLogger
from lightning.pytorch.tuner import Tuner
from tests.integrations import kit
from tests.integrations.kit import LOCKSTEP, RUN, commit, language_model, rows, same, weights
from tests.integrations.modules import QUIET, Module, Steps
from torch.utils.data import DataLoader, default_collate

import gradientmail as gm
from gradientmail.integrations.lightning import GradientMailCallback


class Naive(L.Callback):
    def __init__(self, mailbox, submodule="", **options):
        self.open = lambda model: gm.Session(model, mailbox, **options)

    def on_train_start(self, trainer, module):
        self.session = self.open(module)

    def on_train_batch_end(self, trainer, module, outputs, batch, index):
        self.session.step(samples=len(batch["labels"]))

    def on_train_end(self, trainer, module):
        self.session.close()

    def on_exception(self, trainer, module, exception):
        self.session.__exit__(type(exception), exception, None)


trap = kit.passes_only(GradientMailCallback, Naive)


def fitted(*callbacks, module=None, data=None, resume=None, **arguments):
    """An epoch has three batches."""
    trainer = L.Trainer(callbacks=list(callbacks), **QUIET | {"max_epochs": 2} | arguments)
    loader = DataLoader(rows(6), 2) if data is None else data
    trainer.fit(module or Module(), loader, DataLoader(rows(4), 4), ckpt_path=resume)
    return trainer


def saved(path):
    return torch.load(path, weights_only=True)["state_dict"]


def held_out(state):
    module = Module()
    module.load_state_dict(state)
    return pytest.approx(module.model(**default_collate(rows(4))).loss.item())


@trap
def test_tokens_and_loss_are_counted_through_accumulation(callback, steps):
    trainer = fitted(callback(RUN, **LOCKSTEP), accumulate_grad_batches=2, max_epochs=1)
    first, second, third = trainer.lightning_module.losses
    assert steps == [
        (kit.labelled(rows(4)), pytest.approx((first + second) / 2)),
        (kit.labelled(rows(6)[4:]), pytest.approx(third)),
    ]


class Manual(Module):
    """Two optimizers, which step at every second batch."""

    automatic_optimization = False

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch)
        self.manual_backward(loss)
        for optimizer in self.optimizers() if batch_idx % 2 else ():
            optimizer.step()
            optimizer.zero_grad()
        return loss

    def configure_optimizers(self):
        return [torch.optim.SGD(part.parameters(), lr=0.1) for part in self.model.children()]


@trap
def test_manual_optimization_counts_one_step_for_all_optimizers(callback, steps):
    module = Manual()
    data = DataLoader(rows(4), 2)
    trainer = fitted(callback(RUN, **LOCKSTEP), module=module, data=data)
    assert [samples for samples, _ in steps] == [kit.labelled(rows(4))] * 2
    assert steps[0][1] == pytest.approx(sum(module.losses[:2]) / 2)
    assert same(saved(trainer.checkpoint_callback.best_model_path), commit(Module()))


@pytest.mark.parametrize("wrapped", [True, False])
def test_raw_optimizers_count_and_a_loss_may_be_a_vector(steps, wrapped):
    class Raw(Manual):
        def optimizers(self):
            return super().optimizers(use_pl_optimizer=wrapped)

        def training_step(self, batch, batch_idx):
            super().training_step(batch, batch_idx)
            return torch.tensor([1.0, 2.0])

    fitted(GradientMailCallback(RUN, count="samples", **LOCKSTEP), module=Raw(), max_epochs=1)
    assert steps == [(4, 1.5)]


def test_the_submodule_must_be_a_name_or_none():
    fitted(GradientMailCallback(RUN, submodule=None, **LOCKSTEP))
    with pytest.raises(TypeError, match='submodule must be the name of an attribute, such as "'):
        GradientMailCallback(RUN, submodule=Module())


def test_two_submodules_may_have_a_run_each():
    body = GradientMailCallback(RUN, submodule="model.model", **LOCKSTEP)
    trainer = fitted(body, GradientMailCallback("head", submodule="model.lm_head", **LOCKSTEP))
    assert same(commit(language_model(1).model), weights(trainer.lightning_module.model.model))


class Unsized:
    def __iter__(self):
        yield from DataLoader(rows(6), 2)


@trap
@pytest.mark.parametrize(
    "arguments",
    [{}, {"max_steps": 6, "max_epochs": -1}, {"limit_train_batches": 1}, {"data": Unsized()}],
)
def test_the_last_checkpoint_and_its_metrics_are_the_commit(callback, arguments):
    trainer = fitted(callback(RUN, **LOCKSTEP), **arguments)
    (path,) = Path("checkpoints").iterdir()
    assert same(saved(path), commit(Module()))
    assert trainer.callback_metrics["held_out"].item() == held_out(saved(path))


@trap
@pytest.mark.parametrize("mode", ["min", "max"])
def test_early_stopping_keeps_the_best_and_saves_the_commit(callback, mode):
    best = ModelCheckpoint("best", monitor="held_out", mode=mode, save_last=True)
    early = EarlyStopping("held_out", min_delta=10, patience=1)
    trainer = fitted(callback(RUN, **LOCKSTEP), early, best, ModelCheckpoint("new"), max_epochs=9)
    assert trainer.global_step == 6
    assert best.best_model_score.item() == held_out(saved(best.best_model_path))
    (newest,) = Path("new").iterdir()
    assert same(saved("best/last.ckpt"), commit(Module()))
    assert same(saved(newest), commit(Module()))


@pytest.mark.parametrize(
    ("saving", "arguments"),
    [
        ({}, {"check_val_every_n_epoch": 2}),
        ({}, {"check_val_every_n_epoch": None, "val_check_interval": 4}),
        ({}, {"max_steps": 8}),
        ({"every_n_epochs": 2}, {}),
        ({"every_n_train_steps": 4}, {}),
    ],
)
def test_the_commit_is_validated_and_may_be_the_best_whatever_the_intervals(saving, arguments):
    best = ModelCheckpoint("best", monitor="held_out", save_top_k=2, **saving)
    trainer = fitted(GradientMailCallback(RUN, **LOCKSTEP), best, max_epochs=3, **arguments)
    assert same(saved(best.best_model_path), commit(Module()))
    assert best.best_model_score.item() == held_out(commit(Module()))
    assert len(set(map(float, best.best_k_models.values()))) == 2
    assert trainer.check_val_every_n_epoch == arguments.get("check_val_every_n_epoch", 1)
    assert not trainer.should_stop


def test_the_commit_is_saved_between_two_intervals():
    saver = ModelCheckpoint("out", every_n_train_steps=4, save_last=True)
    fitted(GradientMailCallback(RUN, **LOCKSTEP), saver)
    assert same(saved("out/last.ckpt"), commit(Module()))


@pytest.mark.parametrize("least", [None, 30])
def test_gradientmail_stop_ends_the_training(steps, least):
    ask = LambdaCallback(on_train_start=lambda *_: kit.ask_to_stop(after_round=2))
    trainer = fitted(GradientMailCallback(RUN, **LOCKSTEP), ask, max_epochs=100, min_steps=least)
    assert (least or 12) <= len(steps) == trainer.global_step < 300
    assert same(saved(trainer.checkpoint_callback.best_model_path), commit(Module()))


@pytest.mark.parametrize("at", [4, 5, 6])
def test_a_signal_skips_no_batch_of_its_epoch(at):
    def send(trainer, *_):
        if trainer.global_step == at - 1:
            signal.raise_signal(signal.SIGTERM)

    callback = GradientMailCallback(RUN, stop_on=[signal.SIGTERM], **LOCKSTEP)
    stopped = fitted(callback, LambdaCallback(on_train_batch_start=send), max_epochs=3)
    path = stopped.checkpoint_callback.best_model_path
    resumed = fitted(GradientMailCallback(RUN, **LOCKSTEP), resume=path, max_epochs=3)
    assert stopped.global_step == at
    assert resumed.global_step in ({9, 10} if L.__version__.startswith("2.4.") else {9})


@trap
def test_a_resumed_training_ends_where_an_unbroken_one_does(callback):
    unbroken = fitted(callback("other", **LOCKSTEP), max_epochs=3, enable_checkpointing=False)
    with pytest.raises(ZeroDivisionError):
        fitted(callback(RUN, **LOCKSTEP), module=Module(fails_at=7), max_epochs=3)
    (path,) = Path("checkpoints").iterdir()
    trainer = fitted(callback(RUN, **LOCKSTEP), module=Module(1), resume=path, max_epochs=3)
    assert same(weights(trainer.lightning_module), weights(unbroken.lightning_module))


@pytest.mark.parametrize("stop", ["max_steps", "before the callback", "after the callback"])
@pytest.mark.parametrize("at", [4, 5, 6])
def test_a_training_that_stopped_inside_an_epoch_resumes_there(stop, at):
    # Lightning 2.4 saves last.ckpt at the end of a stopped epoch by default, and it repeats a batch
    # when it resumes from its own checkpoint of step 4.
    at_ends, ends = (False, {9, 10}) if L.__version__.startswith("2.4.") else (None, {9})

    def ask(trainer, *_):
        trainer.should_stop |= trainer.global_step == at and stop != "max_steps"

    def callbacks():
        saver = ModelCheckpoint(
            "kept", every_n_train_steps=4, save_last=True, save_on_train_epoch_end=at_ends
        )
        return [GradientMailCallback(RUN, **LOCKSTEP), saver]

    first = callbacks()
    first.insert(stop == "after the callback", LambdaCallback(on_train_batch_end=ask))
    stopped = fitted(*first, max_epochs=3, max_steps=at if stop == "max_steps" else -1)
    assert (stopped.global_step, stopped.current_epoch) == (at, 2)
    assert same(saved("kept/last.ckpt"), commit(Module()))
    assert fitted(*callbacks(), max_epochs=3, resume="kept/last.ckpt").global_step in ends


@pytest.mark.skipif(L.__version__.startswith("2.4."), reason="its own resumes repeat a batch")
@pytest.mark.parametrize("by_steps", [False, True])
@pytest.mark.parametrize(
    ("every", "stops"), [(3, [3, 4]), (3, [3, 8]), (2, [3]), (4, [5, 6, 7]), (5, [3, 6, 7])]
)
def test_a_chain_of_stopped_jobs_trains_each_batch_once(every, stops, by_steps):
    seen = []
    note = LambdaCallback(on_train_batch_start=lambda t, *a: seen.append((t.current_epoch, a[2])))
    for job, stop in enumerate([*stops, 9]):
        saver = ModelCheckpoint("kept", every_n_train_steps=every, save_last=True)
        callbacks = GradientMailCallback(RUN, **LOCKSTEP), saver, note
        most = stop if by_steps or stop < 9 else -1  # a limit changes how Lightning resumes
        fitted(*callbacks, max_epochs=3, max_steps=most, resume="kept/last.ckpt" if job else None)
    assert seen == [(epoch, index) for epoch in range(3) for index in range(3)]


@pytest.mark.parametrize("monitor", [None, "held_out"])
@pytest.mark.parametrize("hook", ["on_train_epoch_start", "on_train_batch_start", "skips"])
def test_an_epoch_that_stopped_before_its_first_step_is_not_skipped(hook, monitor):
    class Decaying(Module):
        def on_train_batch_start(self, *_):
            return -1 if hook == "skips" and self.trainer.should_stop else None

        def on_train_epoch_end(self):
            self.trainer.optimizers[0].param_groups[0]["lr"] /= 2

    def ask(trainer, *_):
        trainer.should_stop |= trainer.current_epoch == 1

    def job(callback, resume=None):
        saver = ModelCheckpoint("kept", monitor=monitor, save_last=True)
        callbacks = GradientMailCallback(RUN, **LOCKSTEP), saver, callback
        options = {"max_epochs": 3, "accumulate_grad_batches": 2, "resume": resume}
        return fitted(*callbacks, module=Decaying(), **options)

    job(LambdaCallback(**{hook.replace("skips", "on_train_batch_start"): ask}))
    assert hook == "skips" or same(saved("kept/last.ckpt"), commit(Module()))
    seen = []
    note = LambdaCallback(on_train_batch_start=lambda t, *a: seen.append((t.current_epoch, a[2])))
    note.on_train_epoch_start = lambda t, _: seen.append((t.current_epoch, "start"))
    trainer = job(note, "kept/last.ckpt")
    assert seen == [(epoch, index) for epoch in (1, 2) for index in ("start", 0, 1, 2)]
    assert (trainer.global_step, trainer.optimizers[0].param_groups[0]["lr"]) == (6, 0.1 / 8)


@pytest.mark.parametrize("hook", ["on_train_batch_end", "on_validation_end"])
@pytest.mark.parametrize("place", [0, 1])
def test_a_stopped_epoch_is_saved_before_the_modules_end_of_epoch(hook, place):
    class Decaying(Module):
        def on_train_epoch_end(self):
            self.trainer.optimizers[0].param_groups[0]["lr"] /= 2

    def ask(trainer, *_):
        trainer.should_stop |= trainer.global_step == 5

    callbacks = [GradientMailCallback(RUN, **LOCKSTEP)]
    callbacks.insert(place, LambdaCallback(**{hook: ask}))
    saver = ModelCheckpoint("kept", every_n_train_steps=5 - place, save_last=True)
    fitted(*callbacks, saver, module=Decaying(), val_check_interval=1)
    last = torch.load("kept/last.ckpt", weights_only=True)
    assert (last["epoch"], last["global_step"]) == (1, 5)
    assert last["optimizer_states"][0]["param_groups"][0]["lr"] == 0.05
    assert same(last["state_dict"], commit(Module()))


@pytest.mark.parametrize("stop", ["max_time", "later callback"])
def test_weights_that_a_validation_swaps_in_do_not_reach_the_run(stop):
    class Swapping(Module):
        def on_validation_model_eval(self):
            self.own = copy.deepcopy(self.state_dict())
            self.load_state_dict({name: 0 * tensor for name, tensor in self.own.items()})

        def on_validation_model_train(self):
            self.load_state_dict(self.own)

    def ask(trainer, *_):
        trainer.should_stop |= stop != "max_time"
        for timer in trainer.callbacks:
            if isinstance(timer, Timer):
                timer._duration = 0

    asking = [GradientMailCallback(RUN, **LOCKSTEP)]
    hook = "on_train_batch_start" if stop == "max_time" else "on_train_batch_end"
    asking.append(LambdaCallback(**{hook: ask}))
    saver = ModelCheckpoint("kept", every_n_train_steps=4, save_last=True)
    trainer = fitted(*asking, saver, module=Swapping(), max_time={"days": 1})
    assert trainer.global_step == 1
    assert same(weights(trainer.lightning_module), commit(Module()))
    assert same(saved("kept/last.ckpt"), commit(Module()))


def test_joining_does_not_count_for_max_time_and_other_timers_stay():
    class Timer(L.Callback):
        pass

    def look(*_):
        elapsed.append(timer.start_time("train"))

    elapsed = []
    own = Timer()
    timer = L.pytorch.callbacks.Timer({"days": 1})
    callback = GradientMailCallback(RUN, **LOCKSTEP)
    savers = ModelCheckpoint("steps", every_n_train_steps=4), ModelCheckpoint("epochs")
    trainer = fitted(callback, LambdaCallback(on_train_start=look), own, timer, *savers)
    assert trainer.callbacks[0] is timer
    assert elapsed == [None]
    assert trainer.callbacks.index(own) > trainer.callbacks.index(callback)


def test_at_max_time_the_default_checkpoint_does_not_wait_for_close():
    """``close`` may wait for a takeover, and the job may be killed meanwhile."""
    timer = Timer({"days": 1})
    was_open = []
    callback = GradientMailCallback(RUN, **LOCKSTEP)
    watch = LambdaCallback(
        on_train_batch_start=lambda *_: setattr(timer, "_duration", 0),
        on_save_checkpoint=lambda *_: was_open.append(callback.session is not None),
    )
    fitted(callback, watch, timer)
    assert was_open == [True, False]


def test_a_job_that_trains_nothing_leaves_the_position_alone():
    def job(*more, **arguments):
        saver = ModelCheckpoint("kept", every_n_train_steps=4, save_last=True)
        return fitted(GradientMailCallback(RUN, **LOCKSTEP), saver, *more, **arguments)

    job(max_steps=5)
    stop = LambdaCallback(on_train_start=lambda trainer, _: setattr(trainer, "should_stop", True))
    job(stop, resume="kept/last.ckpt")
    assert torch.load("kept/last.ckpt", weights_only=True)["epoch"] == 1


def test_a_stop_at_a_validation_resumes_with_a_plateau_scheduler():
    class Plateau(Module):
        def configure_optimizers(self):
            optimizer = super().configure_optimizers()
            scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
            by_steps = {"interval": "step", "frequency": 2, "monitor": "held_out"}
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, **by_steps}}

    for most, resume in ((2, None), (3, "kept/last.ckpt")):
        saver = ModelCheckpoint("kept", every_n_train_steps=9, save_last=True)
        options = {"max_steps": most, "resume": resume, "val_check_interval": 2}
        trainer = fitted(GradientMailCallback(RUN, **LOCKSTEP), saver, module=Plateau(), **options)
    assert trainer.global_step == 3


def test_a_stop_inside_an_accumulation_saves_the_commit():
    def ask(trainer, _, __, index):
        trainer.should_stop |= index == 2

    callbacks = LambdaCallback(on_train_batch_start=ask), GradientMailCallback(RUN, **LOCKSTEP)
    saver = ModelCheckpoint("kept", every_n_train_steps=1, save_last=True)
    fitted(*callbacks, saver, data=DataLoader(rows(6), 1), accumulate_grad_batches=2)
    assert not torch.load("kept/last.ckpt", weights_only=True)["callbacks"].get(
        "GradientMailCallback"
    )
    assert same(saved("kept/last.ckpt"), commit(Module()))


@pytest.mark.parametrize("by_steps", [False, True])
def test_after_a_late_stop_the_best_checkpoint_has_what_was_measured(by_steps):
    def ask(trainer, *_):
        trainer.should_stop |= trainer.global_step == 2

    best = ModelCheckpoint("best", monitor="held_out")
    late = LambdaCallback(on_train_batch_end=ask)
    savers = [best, ModelCheckpoint("kept", every_n_train_steps=4)][: 1 + by_steps]
    trainer = fitted(GradientMailCallback(RUN, **LOCKSTEP), late, *savers)
    (measured,) = trainer.validate(Module(1), DataLoader(rows(4), 4), best.best_model_path)
    assert measured["held_out"] == pytest.approx(best.best_model_score.item())


def test_an_exception_ends_the_session():
    events = []
    callback = GradientMailCallback(RUN, callbacks=[events.append], **LOCKSTEP)
    with pytest.raises(ZeroDivisionError):
        fitted(callback, module=Module(fails_at=2))
    assert [event.clean for event in kit.of_kind(events, gm.events.Closed)] == [False]


if "save_on_exception" in inspect.signature(ModelCheckpoint).parameters:

    def test_a_checkpoint_saved_on_an_exception_has_the_state():
        saver = ModelCheckpoint("out", save_on_exception=True, save_last=True)
        with pytest.raises(ZeroDivisionError):
            fitted(GradientMailCallback(RUN, **LOCKSTEP), saver, module=Module(fails_at=2))
        assert torch.load("out/last.ckpt")["callbacks"]["GradientMailCallback"]["local_step"] == 2


def test_the_checkpoint_of_on_exception_checkpoint_has_the_state():
    saver = OnExceptionCheckpoint("out")
    with pytest.raises(ZeroDivisionError):
        fitted(GradientMailCallback(RUN, **LOCKSTEP), saver, module=Module(fails_at=2))
    assert torch.load(saver.ckpt_path)["callbacks"]["GradientMailCallback"]["local_step"] == 2


def test_a_model_that_has_changed_still_gets_its_checkpoint_on_the_exception():
    saver = OnExceptionCheckpoint("out")
    grow = LambdaCallback(
        on_train_batch_start=lambda _, module, *__: module.add_module("new", torch.nn.Linear(1, 1))
    )
    with pytest.raises(ValueError, match="since the session began"):
        fitted(GradientMailCallback(RUN, **LOCKSTEP), grow, saver)
    assert "new.weight" in torch.load(saver.ckpt_path)["state_dict"]


def test_metrics_reach_tensorboard_and_wandb(wandb):
    with wandb.init() as run:
        loggers = [TensorBoardLogger("logs"), WandbLogger(experiment=run)]
        fitted(GradientMailCallback(RUN, **LOCKSTEP), logger=loggers, log_every_n_steps=2)
        assert run.summary["gradientmail/round"] == 1
    assert kit.curves("logs")["gradientmail/round"] == {1: -1, 3: 0, 5: 0, 6: 1}


@trap
def test_align_loads_the_run_into_the_plain_model(callback):
    trainer = fitted(callback(RUN, submodule="model", **LOCKSTEP))
    assert '"lm_head.weight"' in Path(RUN, "manifest.json").read_text()
    assert same(commit(language_model(1)), weights(trainer.lightning_module.model))


def test_a_fast_dev_run_joins_nothing():
    fitted(GradientMailCallback(RUN), fast_dev_run=True)
    assert not Path(RUN).exists()


def test_the_callback_can_be_sent_to_a_spawned_process():
    fitted(pickle.loads(pickle.dumps(GradientMailCallback(RUN, **LOCKSTEP))))
    assert [part["steps"] for part in kit.participants()] == [4, 2]


def test_the_callback_for_the_package_pytorch_lightning_trains():
    import pytorch_lightning as pl

    from gradientmail.integrations.pytorch_lightning import GradientMailCallback

    class Older(Steps, pl.LightningModule):
        pass

    trainer = pl.Trainer(callbacks=[GradientMailCallback(RUN, **LOCKSTEP)], max_epochs=2, **QUIET)
    trainer.fit(Older(), DataLoader(rows(6), 2))
    assert same(saved(trainer.checkpoint_callback.best_model_path), commit(Module()))


def test_a_copy_for_a_spawned_worker_holds_no_session():
    """A worker gets the data module if that has the ``collate_fn``, and with it the callbacks."""
    sinks = [gm.events.to_json_lines("events.jsonl")]
    callback = GradientMailCallback(RUN, callbacks=sinks, **LOCKSTEP)
    copies = []

    def copy_it(*_):
        copies.extend([pickle.loads(pickle.dumps(callback)), copy.deepcopy(callback)])
        assert callback.session is not None

    fitted(callback, LambdaCallback(on_train_batch_start=copy_it))
    assert copies
    assert all(copied.session is None for copied in copies)


def test_a_worker_needs_no_options_that_can_be_pickled(monkeypatch):
    """Lightning starts the first epoch's workers after ``setup``, before the node joins."""
    callback = GradientMailCallback(gm.MemoryMailbox(), count=lambda _: 2, **LOCKSTEP)
    copies = []

    def copy_it(*_):
        with monkeypatch.context() as patch:  # as while a process is being spawned
            patch.setattr("multiprocessing.context._tls.spawning_popen", object(), raising=False)
            copies.append(pickle.loads(pickle.dumps(callback)))

    fitted(callback, LambdaCallback(on_fit_start=copy_it, on_train_batch_start=copy_it))
    assert len(copies) == 7
    with pytest.raises(ValueError, match="make a new GradientMailCallback"):
        fitted(copies[-1])


def test_a_trainer_that_ends_without_its_hooks_leaves_the_options(monkeypatch):
    """``lr_find`` takes the callbacks out of the trainer after ``setup``."""
    callback = GradientMailCallback(RUN, **LOCKSTEP)
    tuner = Tuner(L.Trainer(callbacks=[callback], **QUIET))
    module = Module(fails_at=1)
    module.lr = 0.1
    with pytest.raises(ZeroDivisionError):
        tuner.lr_find(module, DataLoader(rows(6), 2))
    with monkeypatch.context() as patch:
        patch.setattr("multiprocessing.context._tls.spawning_popen", object(), raising=False)
        sent = pickle.dumps(callback)
    assert fitted(pickle.loads(sent)).global_step == 6


class CountingData:
    """Like a data module, it leads back to the callback."""

    pickled = 0

    def count(self, _):
        return 2

    def __getstate__(self):
        CountingData.pickled += 1
        return vars(self)


def test_a_count_that_leads_back_to_the_callback_is_copied_once():
    data = CountingData()
    data.callback = GradientMailCallback(RUN, count=data.count, **LOCKSTEP)
    fitted(data.callback, LambdaCallback(on_train_start=lambda *_: copy.deepcopy(data)))
    assert CountingData.pickled == 1


@pytest.mark.parametrize("fails_at", [None, 1])
def test_a_copy_after_the_training_keeps_its_options(fails_at):
    callback = GradientMailCallback(RUN, count=lambda _: 2, **LOCKSTEP)
    with suppress(ZeroDivisionError):
        fitted(callback, module=Module(fails_at=fails_at))
    assert fitted(copy.deepcopy(callback)).global_step == 6
