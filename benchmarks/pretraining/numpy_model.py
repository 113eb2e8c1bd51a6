"""A NumPy network of 26,000 parameters that predicts the next byte of source code, with AdamW.

A step takes a third of a millisecond, so that whole runs of many nodes fit into a benchmark.
"""

import functools
import sysconfig
from pathlib import Path

import numpy as np

type Model = dict[str, np.ndarray]

CONTEXT = 6
WIDTH = 12
HIDDEN = 64
SYMBOLS = 128
HELD_OUT = 8000
LAYERS = {"first": (CONTEXT * WIDTH, HIDDEN), "second": (HIDDEN, HIDDEN), "head": (HIDDEN, SYMBOLS)}


@functools.cache
def windows() -> np.ndarray:
    """Rows of a context and the byte after it, shuffled. The first ``HELD_OUT`` are for testing."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))[:60]
    text = np.frombuffer(b"".join(map(Path.read_bytes, files)), np.uint8) % SYMBOLS
    rows = np.resize(text, (len(text) // (CONTEXT + 1), CONTEXT + 1))
    return np.random.default_rng(1).permutation(rows)


def texts() -> tuple[np.ndarray, np.ndarray]:
    """The rows for training, and the held-out ones."""
    return windows()[HELD_OUT:], windows()[:HELD_OUT]


def new_model() -> Model:
    """The same initial parameters at every call."""
    random = np.random.default_rng(1)
    model = {"embed": random.standard_normal((SYMBOLS, WIDTH))}
    for name, shape in (LAYERS | {"shortcut": (CONTEXT * WIDTH, SYMBOLS)}).items():
        model[f"{name}.weight"] = random.standard_normal(shape) / (2 * np.sqrt(shape[0]))
    model |= {f"{name}.bias": np.zeros(shape[1]) for name, shape in LAYERS.items()}
    return {name: values.astype(np.float32) for name, values in model.items()}


def forward(model: Model, rows: np.ndarray) -> tuple[list[np.ndarray], np.ndarray]:
    """The input of each layer, and the logarithms of the predicted probabilities."""
    inputs = [model["embed"][rows[:, :CONTEXT]].reshape(len(rows), -1)]
    for name in LAYERS:
        output = inputs[-1] @ model[f"{name}.weight"] + model[f"{name}.bias"]
        inputs.append(output if name == "head" else output.clip(0))
    logits = inputs.pop() + inputs[0] @ model["shortcut.weight"]
    logits -= logits.max(axis=1, keepdims=True)
    return inputs, logits - np.log(np.exp(logits).sum(axis=1, keepdims=True))


def held_out_loss(model: Model) -> float:
    """Nats per byte on text that nobody trains on."""
    rows = windows()[:HELD_OUT]
    return -float(forward(model, rows)[1][np.arange(HELD_OUT), rows[:, CONTEXT]].mean())


def gradients(model: Model, rows: np.ndarray) -> Model:
    """The gradient of the mean loss."""
    inputs, logarithms = forward(model, rows)
    error = np.exp(logarithms)
    error[np.arange(len(rows)), rows[:, CONTEXT]] -= 1
    error /= len(rows)
    found = {"shortcut.weight": inputs[0].T @ error}
    direct = error @ model["shortcut.weight"].T
    for name, given in zip(reversed(LAYERS), reversed(inputs), strict=True):
        found[f"{name}.weight"] = given.T @ error
        found[f"{name}.bias"] = error.sum(axis=0)
        error = error @ model[f"{name}.weight"].T
        error = error + direct if name == "first" else error * (given > 0)
    chosen = rows[:, :CONTEXT].ravel() == np.arange(SYMBOLS)[:, None]
    return found | {"embed": chosen.astype(np.float32) @ error.reshape(-1, WIDTH)}


class Trainer:
    """A model, its own stream of batches, and AdamW with clipping to a norm of 1."""

    def __init__(self, seed: int, batch: int) -> None:
        """The arrays of ``model`` are views of one vector, which makes the optimizer quick."""
        initial = new_model()
        self._vector = np.concatenate([values.ravel() for values in initial.values()])
        pieces = np.split(self._vector, np.cumsum([array.size for array in initial.values()])[:-1])
        self.model = {
            name: piece.reshape(initial[name].shape)
            for name, piece in zip(initial, pieces, strict=True)
        }
        self._random = np.random.default_rng(seed)
        self._batch = batch
        self._steps = 0
        self._mean = np.zeros_like(self._vector)
        self._square = np.zeros_like(self._vector)

    def step(self, rate: float, momentum_power: float = 1.0) -> None:
        """Train on one batch, with β₁ raised to ``momentum_power``."""
        rows = windows()[self._random.integers(HELD_OUT, len(windows()), self._batch)]
        found = gradients(self.model, rows)
        gradient = np.concatenate([found[name].ravel() for name in self.model])
        # The tiny term keeps the moments of unused parameters from becoming subnormal and slow.
        gradient = gradient / max(float(np.linalg.norm(gradient)), 1.0) + 1e-15
        self._steps += 1
        beta = 0.9**momentum_power
        self._mean += (1 - beta) * (gradient - self._mean)
        self._square += 0.001 * (gradient * gradient - self._square)
        spread = np.sqrt(self._square / (1 - 0.999**self._steps)) + 1e-8
        self._vector *= 1 - 0.01 * rate
        self._vector -= rate / (1 - beta**self._steps) * self._mean / spread

    def held_out_loss(self) -> float:
        """That of ``model``."""
        return held_out_loss(self.model)
