"""The callback in ``fit``. ``.ci/run frameworks`` runs this on each of Keras's backends."""

import json
import pickle
import signal
import threading
from pathlib import Path

import keras
import numpy as np
import pytest
from keras.callbacks import LambdaCallback
from keras.optimizers import SGD, Adam
from tests.docs.pages import snippets
from tests.evaluations import evaluations_in
from tests.frameworks.keras_node import new_model
from tests.frameworks.kit import NEVER, QUICK, X, Y, same
from tests.launch.adopting import adopting

import gradientmail as gm
from gradientmail.integrations.keras import GradientMailCallback


@pytest.fixture
def steps(monkeypatch):
    """The samples and the loss of every call of ``Session.step``."""
    calls = []
    step = gm.Session.step

    def noting(self, *, samples, loss):
        calls.append((samples, loss))
        step(self, samples=samples, loss=loss)

    monkeypatch.setattr(gm.Session, "step", noting)
    return calls


WAITING = LambdaCallback(on_train_batch_end=lambda *_, **__: None)
"""Beside it, as beside ``ModelCheckpoint``, ``fit`` waits for each loss."""


class Late(keras.callbacks.Callback):
    """A slow device: each loss reaches ``other`` only when the next batch has begun."""

    async_safe = True

    def __init__(self, other):
        super().__init__()
        self.thread = threading.get_ident()
        self.begun, self.logged = ([threading.Event() for _ in range(5)] for _ in range(2))
        self.log = other.on_train_batch_end
        other.on_train_batch_end = lambda *_, **__: None
        self.count = other.on_train_batch_begin
        other.on_train_batch_begin = lambda *_, **__: None

    def on_train_batch_begin(self, batch, logs=None):
        self.count(batch)
        self.begun[batch].set()
        if batch:
            self.logged[batch - 1].wait()

    def on_train_batch_end(self, batch, logs=None):
        assert threading.get_ident() != self.thread, "fit waits for each loss"
        if batch + 1 < self.params["steps"]:
            self.begun[batch + 1].wait()
        self.log(batch, logs)
        self.logged[batch].set()


def fit(model, *callbacks, **options):
    return model.fit(X, Y, callbacks=list(callbacks), verbose=0, **options).history


def trained(model):
    return [np.array(weight.numpy()) for weight in model.trainable_weights]


def commit(run="run"):
    gm.align(model := new_model(9), run)
    return trained(model)


@pytest.mark.parametrize("built", [True, False])
def test_the_last_validation_sees_the_commit(built):
    model = new_model(built=built)
    other = new_model(1)
    callback = GradientMailCallback("run", algorithm=QUICK, buffers="average")
    history = fit(model, callback, epochs=5, validation_data=(X, Y))
    gm.align(other, "run", buffers="average")
    assert same(model.get_weights(), other.get_weights())
    assert history["val_loss"][-1] == pytest.approx(model.evaluate(X, Y, verbose=0))
    assert history["val_loss"][-1] < 2


@pytest.mark.parametrize("waits", [True, False])
def test_commits_enter_in_the_middle_of_an_epoch(waits, steps):
    """With a tiny outer rate, each commit undoes the step before it."""
    undoing = gm.DiLoCo(1, 1, overlap_steps=0, outer_lr=1e-9)
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1, None, True, "zeros")])
    model.compile(SGD(0.05), "mse")
    callback = GradientMailCallback("run", algorithm=undoing)
    late = [] if waits or keras.backend.backend() == "tensorflow" else [Late(callback)]
    fit(model, *late, callback, *[WAITING] * waits, batch_size=48, shuffle=False)
    parts = np.split(Y, [48, 96, 144])
    losses = [None] * len(late) + [pytest.approx((y**2).mean(), rel=1e-4) for y in parts]
    assert steps == list(zip(map(len, parts), losses, strict=False))


@pytest.mark.parametrize(("accumulation", "at_once"), [(2, 1), (None, 4)])
def test_steps_are_counted_as_the_optimizer_counts_them(accumulation, at_once, steps):
    if at_once > 1 and keras.backend.backend() == "torch" and keras.version() < "3.14":
        pytest.skip("this Keras has no steps_per_execution on PyTorch")
    optimizer = SGD(gradient_accumulation_steps=accumulation)
    fit(new_model(0, optimizer, steps_per_execution=at_once), GradientMailCallback("run"), epochs=2)
    assert [samples for samples, _ in steps] == ([64] * 5 if accumulation else [32] * 10)


@pytest.mark.parametrize(
    "options",
    [{}, {"epochs": 4, "steps_per_epoch": 5, "validation_data": (X, Y), "validation_freq": [2, 3]}],
    ids=["of unknown length", "shorter than promised"],
)
def test_data_that_runs_out_ends_the_training_with_the_commit(options, steps):
    model = new_model()
    batches = ((X[:8], Y[:8]) for _ in range(7))
    done = []
    counting = LambdaCallback(on_train_batch_end=lambda *_, **__: done.append(8), async_safe=True)
    model.fit(batches, callbacks=[GradientMailCallback("run"), counting], verbose=0, **options)
    assert [samples for samples, _ in steps] == done
    assert same(trained(model), commit())


def test_the_hook_of_a_subclass_runs_on_the_thread_of_fit():
    class Own(GradientMailCallback):
        def on_train_batch_end(self, batch, logs=None):
            super().on_train_batch_end(batch, logs)
            threads.add(threading.get_ident())

    threads = set()
    new_model().fit(X, Y, verbose=0, callbacks=[Own("run")])
    assert threads == {threading.get_ident()}


def test_a_checkpoint_that_comes_first_in_the_list_has_the_commit():
    save = keras.callbacks.ModelCheckpoint("last.weights.h5", save_weights_only=True)
    fit(new_model(), save, GradientMailCallback("run", algorithm=QUICK), epochs=2)
    (saved := new_model(1)).load_weights("last.weights.h5")
    assert same(trained(saved), commit())


def test_an_own_train_step_needs_the_batch_size(steps):
    model = new_model()
    logs = {"loss": 3.0}
    model.train_step = lambda *given: (logs, given[0]) if len(given) == 2 else logs
    with pytest.raises(ValueError, match="batch_size="):
        fit(model, GradientMailCallback("run"))
    fit(model, GradientMailCallback("run", batch_size=32), WAITING)
    assert steps == [(32, 3.0)] * 5


def test_the_manuals_fit_ends_with_the_run_and_a_latecomer_leaves_it_alone(steps):
    (snippet,) = snippets("docs/frameworks.md")["Keras"]
    snippet = snippet.replace("    mailbox,", "    mailbox, restart=True,")
    for seed in (0, 1):
        model = new_model(seed)
        exec(snippet, {"model": model, "mailbox": "run", "x": X, "y": Y})
        assert same(trained(model), commit())
        assert [samples for samples, _ in steps] == ([] if seed else [32] * 150)
        steps.clear()
    assert model.optimizer.learning_rate.numpy() == 0


LOCKSTEP = gm.DiLoCo.auto(sync_every=1, fragments=1, overlap_steps=0)


@pytest.mark.parametrize(("accumulation", "batch_size"), [(None, None), (2, 48)])
def test_a_node_with_other_batches_makes_the_rest_of_the_creators_steps(
    accumulation, batch_size, steps, caplog
):
    options = {"total_samples": "trainer", "algorithm": LOCKSTEP}
    options["learning_rate"] = lambda progress: 0.03 * (1 - progress)
    creator = GradientMailCallback("run", batch_size=batch_size, **options)
    stop = LambdaCallback(on_epoch_end=lambda *_: setattr(model, "stop_training", True))
    model = new_model(0, SGD(gradient_accumulation_steps=accumulation))
    fit(model, creator, stop, batch_size=48, initial_epoch=2, epochs=5)
    assert sum(samples for samples, _ in steps) == 4 * 48
    assert model.optimizer.learning_rate.numpy() == pytest.approx(0.03 * (1 - 3 / 5))
    steps.clear()
    fit(new_model(1), GradientMailCallback("run", **options), WAITING, batch_size=16, epochs=5)
    assert [samples for samples, _ in steps] == [16] * (2 * 4 * 3)
    assert caplog.text.count("epoch 3 of 5") == 1
    assert "counts samples" not in caplog.text


@pytest.mark.parametrize(("optimizer", "factor"), [(Adam, 2), (SGD, 1)])
def test_the_rate_has_the_runs_factor_during_fit_unless_it_is_sgds(optimizer, factor):
    def note(*_, **__):
        rates.append(float(observer.model.optimizer.learning_rate.numpy()))

    rates = []
    observer = LambdaCallback(on_train_batch_begin=note)
    options = {"total_samples": "trainer", "algorithm": gm.DiLoCo.auto(rate_factor=2.0)}
    callback = GradientMailCallback("run", learning_rate=lambda _: 2**-7, batch_size=32, **options)
    fit(model := new_model(0, optimizer()), callback, observer, epochs=2)
    assert set(rates) == {factor * 2**-7}
    assert model.optimizer.learning_rate.numpy() == 2**-7


@pytest.mark.parametrize("save_freq", ["epoch", 3])
def test_checkpoints_logs_and_an_interrupted_fit_have_the_scripts_own_rate(save_freq):
    def rate_of(model):
        return float(model.optimizer.learning_rate.numpy())

    def interrupt(*_, **__):
        in_batches.append(rate_of(observer.model))
        if len(after_epochs) == 2:
            raise KeyboardInterrupt

    in_batches = []
    after_epochs = []
    observer = LambdaCallback(
        on_train_batch_begin=interrupt,
        on_epoch_end=lambda *_, **__: after_epochs.append(rate_of(observer.model)),
    )
    options = {"total_samples": "trainer", "algorithm": gm.DiLoCo.auto(rate_factor=2.0)}
    callback = GradientMailCallback("run", learning_rate=lambda _: 0.125, batch_size=32, **options)
    checkpoint = keras.callbacks.ModelCheckpoint("saved.keras", save_freq=save_freq)
    with pytest.raises(KeyboardInterrupt):
        fit(model := new_model(0, Adam()), callback, checkpoint, observer, epochs=3)
    callback.on_train_begin()  # ends the session
    assert set(in_batches) == {0.25}
    assert after_epochs == [0.125, 0.125]
    assert rate_of(keras.saving.load_model("saved.keras")) == rate_of(model) == 0.125


def test_a_rate_that_two_callbacks_would_set_is_refused_until_one_is_removed():
    halving = keras.callbacks.LearningRateScheduler(lambda epoch: 0.25 / 2**epoch)
    model = new_model(0, Adam())
    owner = GradientMailCallback("run", total_samples="trainer", learning_rate=lambda _: 0.125)
    with pytest.raises(ValueError, match="LearningRateScheduler and the learning_rate="):
        fit(model, owner, halving, epochs=3)
    fit(model, GradientMailCallback("run", total_samples="trainer"), halving, epochs=3)
    assert model.optimizer.learning_rate.numpy() == 0.25 / 4


def test_a_fine_tuning_leaves_its_factor_to_the_outer_step(monkeypatch):
    monkeypatch.setattr(gm.Session, "rate_factor", property(lambda _: pytest.fail("it was read")))
    options = {"total_samples": "trainer", "algorithm": gm.DiLoCo.auto(fine_tuning=True)}
    fit(new_model(0, Adam()), GradientMailCallback("run", learning_rate=lambda _: 0.01, **options))


@pytest.mark.parametrize(
    ("optimizer", "rate", "raises_rate"),
    [(Adam, lambda _: 0.01, True), (Adam, None, None), (SGD, lambda _: 0.01, None)],
)
def test_a_new_run_raises_only_a_rate_that_the_callback_owns(optimizer, rate, raises_rate):
    callback = GradientMailCallback("run", total_samples="trainer", learning_rate=rate)
    fit(new_model(0, optimizer()), callback)
    stored = json.loads(Path("run/manifest.json").read_text())["algorithm"]
    assert stored.get("raises_rate") is raises_rate
    assert stored.get("rate_factor") == (raises_rate and "measured")


def test_a_plan_needs_data_with_a_length():
    callback = GradientMailCallback("run", total_samples="trainer")
    with pytest.raises(ValueError, match="number of steps"):
        new_model().fit(((X, Y) for _ in range(5)), callbacks=[callback], verbose=0)


def test_a_length_in_steps_draws_a_warning(caplog):
    fit(new_model(), GradientMailCallback("run", total_samples=100), epochs=20)
    assert caplog.text.count("total_samples=100 counts samples here, about 32 per step") == 1


@pytest.mark.parametrize("others", [[], [WAITING]])
def test_the_commit_is_validated_although_the_run_ends_between_two_validations(others, steps):
    model = new_model()
    callback = GradientMailCallback("run", total_samples=22 * 32, algorithm=LOCKSTEP)
    history = fit(model, callback, *others, epochs=99, validation_data=(X, Y), validation_freq=4)
    assert (len(history["loss"]), len(history["val_loss"])) == (8, 2)
    assert history["val_loss"][-1] == pytest.approx(model.evaluate(X, Y, verbose=0))
    assert same(trained(model), commit())
    assert len(steps) <= 23


def test_a_rate_that_cannot_follow_the_run_is_reported(caplog):
    with pytest.raises(ValueError, match="total_samples"):
        fit(new_model(), GradientMailCallback("endless", learning_rate=lambda _: 0.1))
    model = new_model(0, SGD(keras.optimizers.schedules.CosineDecay(0.01, 100)))
    fit(model, GradientMailCallback("run", algorithm=gm.DiLoCo.auto(total_samples=100)))
    assert caplog.text.count("learning_rate=") == 1


@pytest.mark.parametrize("hook", ["on_train_batch_begin", "on_test_batch_begin"])
def test_after_a_signal_the_checkpoint_comes_first_and_then_the_flush(hook):
    model = new_model()
    states = []
    validated = []
    callback = GradientMailCallback("run", algorithm=NEVER, stop_on=[signal.SIGUSR1])
    preempt = LambdaCallback(**{hook: lambda *_, **__: signal.raise_signal(signal.SIGUSR1)})
    save = LambdaCallback(
        on_epoch_end=lambda *_: states.append(callback.state_dict()),
        on_test_batch_begin=lambda batch, logs: validated.append(batch),
    )
    fit(model, preempt, callback, save, epochs=3, validation_data=(X, Y))
    assert [state["local_step"] for state in states] == [1 if "train" in hook else 5]
    assert (callback.stop_signal, validated) == (signal.SIGUSR1, [0])
    assert same(trained(model), commit())
    assert not same(trained(new_model()), commit())


def test_gradientmail_run_gives_the_address_and_its_sigterm_ends_the_script(request):
    adopting("run", request)()
    model = new_model()
    preempt = LambdaCallback(
        on_train_batch_begin=lambda *_, **__: signal.raise_signal(signal.SIGTERM)
    )
    with pytest.raises(SystemExit, match="143"):
        fit(model, preempt, GradientMailCallback(algorithm=NEVER, config={"width": 1}), epochs=3)
    assert same(trained(model), commit())
    assert not same(trained(new_model()), commit())


def test_fit_resumes_from_a_state_after_an_exception():
    model = new_model()
    callback = GradientMailCallback("run", algorithm=NEVER)
    resumed = []
    with pytest.raises(ZeroDivisionError):
        fit(model, callback, LambdaCallback(on_epoch_end=lambda *_: 1 / 0), epochs=2)
    saved = trained(model)
    callback.load_state_dict(pickle.loads(pickle.dumps(callback.state_dict())))
    fit(model, callback, LambdaCallback(on_epoch_begin=lambda *_: resumed.extend(trained(model))))
    assert same(resumed, saved)


def test_a_moving_average_is_not_published():
    model = new_model(0, SGD(use_ema=True))
    stop = LambdaCallback(on_epoch_end=lambda *_: setattr(model, "stop_training", True))
    flushing = gm.DiLoCo(10**6, 1, flush_on_close=True)
    fit(model, GradientMailCallback("run", algorithm=flushing), stop, epochs=2)
    assert same(commit(), trained(new_model()))


def test_weights_that_another_callback_restores_are_not_published():
    model = new_model()
    best = new_model(1).get_weights()
    restore = LambdaCallback(
        on_epoch_end=lambda *_: signal.raise_signal(signal.SIGUSR1),
        on_train_end=lambda _: model.set_weights(best),
    )
    callback = GradientMailCallback("run", algorithm=NEVER, stop_on=[signal.SIGUSR1])
    fit(model, restore, callback, epochs=2)
    assert same(commit(), trained(new_model()))


def test_every_validation_reaches_the_run_and_the_last_is_of_the_commit():
    callback = GradientMailCallback("run", total_samples="trainer")
    history = fit(new_model(), callback, epochs=3, validation_data=(X, Y))
    found = [evaluation for evaluation in evaluations_in("run") if evaluation.name == "val_loss"]
    assert [evaluation.value for evaluation in found] == pytest.approx(history["val_loss"])
    assert [evaluation.model for evaluation in found] == ["node", "node", "commit"]


def test_a_validation_of_the_moving_average_is_not_called_that_of_the_commit():
    callbacks = GradientMailCallback("run"), keras.callbacks.SwapEMAWeights()
    fit(new_model(0, SGD(use_ema=True)), *callbacks, epochs=1, validation_data=(X, Y))
    assert {evaluation.model for evaluation in evaluations_in("run")} == {"node"}


def rows_read_by(callback, data, *others):
    """Fit for one epoch. Returns the numbers of the examples in the batches that it has drawn."""
    drawn = []
    draw = data.__getitem__

    class Noting(keras.utils.PyDataset):
        num_batches = len(data)

        def __getitem__(self, index):
            inputs, targets = draw(index)
            if callback.session is not None:
                drawn.extend(inputs[:, 0].astype(int).tolist())
            return inputs, targets

    model = new_model(optimizer=SGD(1e-6))
    model.fit(Noting(), callbacks=[callback, WAITING, *others], verbose=0)
    return drawn


@pytest.mark.parametrize("kind", ["arrays", "batches"])
def test_a_second_node_reads_the_examples_that_the_first_has_not(kind):
    numbered = np.c_[np.arange(len(X)), X[:, 1:]].astype("float32")
    batches = list(zip(np.split(numbered, 40), np.split(Y, 40), strict=True))
    read = []
    for stops_at in (19, None):

        def stop(batch, logs, stops_at=stops_at):
            callback.model.stop_training |= batch == stops_at  # noqa: B023

        callback = GradientMailCallback("run", total_samples="trainer", batch_size=4)
        given = (numbered, Y) if kind == "arrays" else (batches,)
        data = callback.shard(*given, batch_size=4)
        read.append(rows_read_by(callback, data, LambdaCallback(on_train_batch_end=stop)))
    first, second = read
    assert len(set(first)) == len(first) >= 80
    assert set(first + second) == set(range(160))
    assert set(first[:80]).isdisjoint(second[: 160 - len(first)])


def test_a_node_that_does_not_shard_its_data_cannot_join_another():
    with gm.Session(new_model(), "run", algorithm=QUICK, learner_id="first", lease_every=0.2):
        with pytest.raises(RuntimeError, match=r"callback\.shard"):
            fit(new_model(1), GradientMailCallback("run"))
        assert fit(new_model(1), GradientMailCallback("run", deal=False))["loss"]


def fit_sharded(model, *data, epochs=1, others=(), **options):
    callback = GradientMailCallback("run", total_samples="trainer", **options)
    sharded = callback.shard(*data, batch_size=4)
    model.fit(sharded, epochs=epochs, callbacks=[callback, *others], verbose=0)


def test_a_node_with_other_arrays_is_refused():
    fit_sharded(new_model(), X, Y)
    fit_sharded(new_model(1), X, Y, restart=True)
    with pytest.raises(gm.RunConfigMismatch, match="field"):
        fit_sharded(new_model(1), X, -Y, restart=True)


def test_a_sharded_data_set_keeps_its_epoch_hooks():
    class Resampled(keras.utils.PyDataset):
        num_batches = 10
        ends = 0

        def __getitem__(self, index):
            return X[index::40], Y[index::40]

        def on_epoch_end(self):
            self.ends += 1

    plain, sharded = Resampled(), Resampled()
    new_model().fit(plain, epochs=3, verbose=0)
    fit_sharded(new_model(), sharded, epochs=3)
    assert sharded.ends >= 3 <= plain.ends


def test_a_lone_restart_is_warned_that_it_begins_the_optimizers_schedule_again(caplog):
    def scheduled():
        return new_model(optimizer=SGD(keras.optimizers.schedules.PolynomialDecay(0.01, 80, 0.0)))

    first = scheduled()
    stop = LambdaCallback(on_epoch_end=lambda *_: setattr(first, "stop_training", True))
    fit_sharded(first, X, Y, epochs=2, others=[stop])
    caplog.clear()
    fit_sharded(scheduled(), X, Y, epochs=2)
    assert caplog.text.count("learning_rate=") == 1
