"""The contract of jobs in Keras, and the restarts that a finished run must not refuse."""

import keras
import numpy as np
import pytest
from keras.callbacks import LambdaCallback
from tests.frameworks.kit import X, Y, same
from tests.session.job.contract import EXAMPLES, RUN, WAITING, JobContract, Script
from tests.session.job.state_contract import EPOCHS, StateContract

import gradientmail as gm
from gradientmail.integrations.keras import GradientMailCallback


def linear_model(optimizer):
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    model.compile(optimizer, "mse")
    return model


def fit(model, *callbacks, epochs=3, batch_size=4, **options):
    options |= {"epochs": epochs, "batch_size": batch_size, "callbacks": list(callbacks)}
    model.fit(X[:EXAMPLES], Y[:EXAMPLES], verbose=0, **options)
    return model.get_weights()


class TestKeras(JobContract):
    def train(self, script):
        def begin_batch(*_, **__):
            script.note_step(keras.ops.convert_to_numpy(observer.model.optimizer.learning_rate))
            if script.is_spoiled:
                bias = observer.model.layers[-1].bias
                bias.assign(bias * float("nan"))

        def end_batch(*_, **__):
            model.stop_training |= script.is_stopping

        observer = LambdaCallback(on_train_batch_begin=begin_batch, on_train_batch_end=end_batch)
        path = f"{script.name}/model.weights.h5"
        callbacks = [observer, keras.callbacks.ModelCheckpoint(path, save_weights_only=True)]
        if script.is_plain:
            rate = keras.optimizers.schedules.PolynomialDecay(script.rate, script.steps, 0.0)
        else:
            rate = 1.0
            ours = GradientMailCallback(
                script.mailbox,
                total_samples="trainer",
                learning_rate=lambda progress: script.rate * (1 - progress),
                batch_size=script.batch_size,
                deal=False,
                **script.options,
            )
            callbacks.insert(0, ours)
        model = linear_model(keras.optimizers.SGD(rate, script.momentum))
        return fit(model, *callbacks, epochs=script.epochs, batch_size=script.batch_size)


class Taught(keras.Layer):
    def build(self, shape):
        self.student = self.add_weight(shape[1:], "ones", name="student")
        self.teacher = self.add_weight(shape[1:], "zeros", trainable=False, name="teacher")
        self.calls = self.add_weight((), "zeros", "int32", trainable=False, name="calls")

    def call(self, rows, training=False):
        if training:
            self.teacher.assign(0.9 * self.teacher + 0.1 * keras.ops.stop_gradient(self.student))
            self.calls.assign(self.calls + 1)
        return keras.ops.sum(rows * self.student, 1, keepdims=True)


class TestState(StateContract):
    def fresh(self):
        model = keras.Sequential([keras.Input((4,)), keras.layers.BatchNormalization(), Taught()])
        model.compile("sgd", "mse")
        return model

    def fit(self, model, options, after_step):
        observer = LambdaCallback(on_train_batch_begin=lambda *_, **__: after_step())
        callback = planning(**options)
        batches = callback.shard(X[:EXAMPLES], Y[:EXAMPLES], batch_size=4)
        model.fit(batches, epochs=EPOCHS, callbacks=[callback, observer], verbose=0)

    def state_of(self, model):
        return dict(enumerate(model.get_weights()))


def test_the_optimizers_average_follows_the_run_and_survives_a_nan():
    def averaging():
        return keras.optimizers.SGD(0.1, use_ema=True, ema_momentum=0.999)

    def spoil(batch, **_):
        if batch == 3:
            before.append(observer.model.get_weights()[0])
            observer.model.layers[-1].bias.assign([float("nan")])

    before = []
    (start := linear_model("sgd")).set_weights([np.full((4, 1), 5.0), np.zeros(1)])
    algorithm = gm.DiLoCo.auto(**WAITING)
    with gm.Session(start, RUN, algorithm=algorithm) as session:
        session.step(samples=1)  # a run without a commit would be created anew
    observer = LambdaCallback(on_train_batch_begin=spoil)
    callback = GradientMailCallback(RUN, poll_interval=0.01)
    kernel, _ = fit(linear_model(averaging()), callback, observer, epochs=1)
    assert kernel == pytest.approx(before[0], abs=0.05)  # not zeros, or the node's last weights


def test_a_constraint_holds_for_loaded_weights():
    def model_with(constraint):
        dense = keras.layers.Dense(1, kernel_constraint=constraint)
        return keras.Sequential([keras.Input((2,)), dense])

    (free := model_with(None)).set_weights([np.array([[-1.0], [2.0]]), np.zeros(1)])
    gm.Session(free, RUN).close()
    gm.align(bounded := model_with(keras.constraints.NonNeg()), RUN)
    assert bounded.get_weights()[0].tolist() == [[0], [2]]


def planning(**options):
    return GradientMailCallback(RUN, total_samples="trainer", **{"restart": True} | options)


def halving():
    """Halves the learning rate after each epoch but the first."""
    return keras.callbacks.ReduceLROnPlateau("loss", 0.5, patience=0, min_delta=1e9)


@pytest.mark.parametrize("is_listed_first", [True, False])
def test_early_stopping_is_an_early_stop_wherever_it_is_listed(is_listed_first):
    script = Script()
    stopping = keras.callbacks.EarlyStopping("loss", min_delta=1e9, restore_best_weights=True)
    callbacks = [stopping, planning(**script.options)]
    fit(linear_model("sgd"), *callbacks[:: 1 if is_listed_first else -1], epochs=9)
    assert script.stop_reasons() == ["early"]
    assert script.of_kind(gm.events.RunUnfinished) == []


def test_a_finished_run_refuses_another_optimizer():
    fit(linear_model(keras.optimizers.SGD(0.01)), planning())
    with pytest.raises(gm.RunConfigMismatch, match=r"0\.03 here, and 0\.01"):
        fit(linear_model(keras.optimizers.SGD(0.03)), planning())
    with pytest.raises(gm.RunConfigMismatch, match="Adam here, and SGD"):
        fit(linear_model(keras.optimizers.Adam(0.01)), planning())


@pytest.mark.parametrize("save_freq", ["epoch", 5])
def test_a_finished_run_takes_a_node_that_restores_its_backup(save_freq):
    def train(*others):
        backup = keras.callbacks.BackupAndRestore("backup", save_freq, delete_checkpoint=False)
        return fit(linear_model("sgd"), halving(), backup, callback, *others, epochs=4)

    def crash(epoch, logs):
        if epoch == 2:
            raise ZeroDivisionError

    callback = planning()
    with pytest.raises(ZeroDivisionError):
        train(LambdaCallback(on_epoch_end=crash))
    callback.session.close()
    result = fit(linear_model("sgd"), halving(), planning(), epochs=4)
    assert same(train(), result)


def test_a_fit_without_epochs_left_does_not_pass_for_the_end_of_an_open_run():
    def stop(epoch, logs):
        model.stop_training = True

    model = linear_model("sgd")
    fit(model, LambdaCallback(on_epoch_end=stop), planning(), epochs=4)
    with pytest.raises(gm.TrainingIncomplete, match="no epoch left"):
        fit(linear_model("sgd"), planning(), epochs=4, initial_epoch=4)


def test_a_finished_run_takes_a_saved_model_whose_callbacks_have_changed_its_optimizer():
    model = linear_model(keras.optimizers.SGD(0.01, momentum=0.9))
    cycle = LambdaCallback(on_epoch_end=lambda *_: setattr(model.optimizer, "momentum", 0.8))
    result = fit(model, halving(), cycle, planning())
    model.save("model.keras")
    assert float(model.optimizer.learning_rate.numpy()) < 0.005
    assert same(fit(keras.saving.load_model("model.keras"), halving(), planning()), result)
    assert same(fit(model, halving(), planning()), result)


@pytest.mark.parametrize("has_length", [True, False])
@pytest.mark.parametrize("initial_epoch", [0, 2])
def test_a_finished_run_takes_a_schedule_by_epochs(initial_epoch, has_length):
    def train(**options):
        schedule = keras.callbacks.LearningRateScheduler(lambda epoch: 0.01 / (1 + epoch))
        model = linear_model("sgd")
        if has_length:
            return fit(model, schedule, planning(), **options)
        batches = ((X[:4], Y[:4]) for _ in range(99))
        callbacks = [schedule, GradientMailCallback(RUN, total_samples=40, restart=True)]
        model.fit(batches, epochs=3, callbacks=callbacks, verbose=0, **options)
        return model.get_weights()

    result = train()
    assert same(train(initial_epoch=initial_epoch), result)


def test_a_finished_run_takes_the_same_step_in_smaller_batches():
    def train(batch_size, accumulation):
        optimizer = keras.optimizers.SGD(gradient_accumulation_steps=accumulation)
        return fit(linear_model(optimizer), planning(), batch_size=batch_size)

    result = train(4, 2)
    assert same(train(2, 4), result)
