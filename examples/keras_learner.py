"""A node in Keras. Start it in several terminals, each with any of Keras's backends.

    KERAS_BACKEND=jax uv run --group frameworks examples/keras_learner.py runs/keras

A small network predicts the next byte of Python source. All nodes end when the run has its
samples.
"""

import argparse
import math
from random import Random

import keras
import numpy as np
from keras import layers

from gradientmail.integrations.keras import GradientMailCallback
from windows import CONTEXT, draw, read_text


def main() -> None:
    """Train in the run, and evaluate its last commit."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("folder", help="the folder of an existing or a new run")
    parser.add_argument("--samples", type=int, default=2_000_000, help="of all nodes together")
    options = parser.parse_args()

    text = read_text()
    training = np.array(draw(text[: -len(text) // 10], 200_000, Random(1)), "int32")
    held_out = np.array(draw(text[-len(text) // 10 :], 4096, Random(0)), "int32")
    model = keras.Sequential(
        [
            keras.Input((CONTEXT,), dtype="int32"),
            layers.Embedding(256, 16),
            layers.Flatten(),
            layers.Dense(64, activation="tanh"),
            layers.Dense(256),
        ]
    )
    model.compile("adam", keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    callback = GradientMailCallback(
        options.folder,
        total_samples=options.samples,
        learning_rate=lambda progress: 4e-3 * (1 - progress),
    )
    model.fit(
        callback.shard(training[:, :-1], training[:, -1], batch_size=64),
        epochs=1000,
        verbose=2,
        callbacks=[callback],
    )
    loss = model.evaluate(held_out[:, :-1], held_out[:, -1], batch_size=4096, verbose=0)
    print(f"{loss / math.log(2):.3f} bits per byte of held-out text")


if __name__ == "__main__":
    main()
