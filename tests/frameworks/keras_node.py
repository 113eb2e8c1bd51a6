"""A small Keras model. As a program, it trains in the folder ``run`` until that is stopped."""

import sys
import time

import keras
from keras import layers
from tests.frameworks.kit import X, Y

import gradientmail as gm
from gradientmail.integrations.keras import GradientMailCallback


def new_model(seed=0, optimizer=None, *, built=True, **options):
    keras.utils.set_random_seed(seed)
    stack = [layers.BatchNormalization(momentum=0.5), layers.Dense(4), layers.Dropout(0.01)]
    model = keras.Sequential([keras.Input((4,))] * built + stack + [layers.Dense(1)])
    model.compile(optimizer or keras.optimizers.SGD(0.02), "mse", **options)
    return model


if __name__ == "__main__":
    name = keras.backend.backend()
    model = new_model(seed=len(name))  # each node must read other batches
    options = {"algorithm": gm.DiLoCo(10, 2), "buffers": "average", "lease_timeout": 5}
    pause = keras.callbacks.LambdaCallback(on_train_batch_end=lambda *_, **__: time.sleep(0.05))
    callbacks = [GradientMailCallback("run", learner_id=name, deal=False, **options), pause]
    model.fit(X, Y, epochs=1000, callbacks=callbacks, verbose=0)
    assert name == "torch" or "torch" not in sys.modules
    print(model.evaluate(X, Y, verbose=0))
