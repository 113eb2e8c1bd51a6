"""Flax and optax, with a jitted step that donates the parameters and the optimizer's state.

The parameters must stay on the device.
"""

from functools import partial

import jax
import numpy as np
import optax
from flax import linen
from flax.traverse_util import flatten_dict
from tests.gpu.device import IS_CUDA, IS_TINY
from tests.gpu.role import Role

import gradientmail as gm

EPOCHS = 3
BATCHES = 200
BATCH = 32 if IS_TINY else 128
WIDTH = 64 if IS_TINY else 2048
RATE = 2e-3 if IS_TINY else 2e-4
OPTIMIZER = optax.inject_hyperparams(optax.adamw, hyperparam_dtype="float32")(RATE)


class Model(linen.Module):
    @linen.compact
    def __call__(self, hidden):
        for _ in range(3):
            hidden = linen.gelu(linen.Dense(WIDTH)(hidden))
        return linen.Dense(10)(hidden)


def examples(count, seed):
    """Return inputs, and noisy labels of ten classes."""
    teacher = np.random.default_rng(0).normal(0, 0.55, (32, 10))
    random = np.random.default_rng(seed)
    inputs = random.standard_normal((count, 32), np.float32)
    scores = inputs @ teacher + random.gumbel(size=(count, 10))
    return inputs, scores.argmax(1).astype(np.int32)


@jax.jit
def loss_of(params, batch):
    inputs, targets = batch
    logits = Model().apply(params, inputs)
    return optax.softmax_cross_entropy_with_integer_labels(logits, targets).mean()


@partial(jax.jit, donate_argnums=(0, 1))
def train_step(params, state, batch):
    loss, gradients = jax.value_and_grad(loss_of)(params, batch)
    updates, state = OPTIMIZER.update(gradients, state, params)
    return optax.apply_updates(params, updates), state, loss


def fit_as_node(me, tree, loader):
    state = OPTIMIZER.init(tree.value)
    algorithm = gm.DiLoCo.auto(total_samples=EPOCHS * BATCHES * BATCH, raises_rate=True)
    with me.open(tree, algorithm=algorithm) as session:
        for batch in session.batches(loader):
            rate = RATE * (1 - session.progress) * session.rate_factor
            state.hyperparams.update(learning_rate=rate, b1=0.9**session.momentum_power)
            tree.value, state, loss = train_step(tree.value, state, batch)
            session.step(samples=BATCH, loss=loss)
            me.pace()


def fit_alone(me, tree, loader):
    state = OPTIMIZER.init(tree.value)
    for step, batch in enumerate(EPOCHS * loader):
        rate = RATE * (1 - step / (EPOCHS * BATCHES))
        state.hyperparams.update(learning_rate=rate, b1=0.9)
        tree.value, state, _ = train_step(tree.value, state, batch)
        me.pace()


def weights_of(tree):
    return {name: np.array(leaf) for name, leaf in flatten_dict(tree.value, sep=".").items()}


def train(me):
    if not IS_CUDA:
        jax.config.update("jax_platforms", "cpu")
    inputs, targets = examples(BATCHES * BATCH, seed=1)
    loader = list(zip(np.split(inputs, BATCHES), np.split(targets, BATCHES), strict=True))
    held_out = examples(4096, seed=2)
    tree = gm.Tree(jax.jit(Model().init)(jax.random.key(0), inputs[:1]))
    me.first_loss = float(loss_of(tree.value, held_out))
    fit = fit_as_node if me.is_node else fit_alone
    fit(me, tree, loader)
    leaves = jax.tree.leaves(tree.value)
    platforms = {device.platform for leaf in leaves for device in leaf.devices()}
    assert platforms == {"gpu" if IS_CUDA else "cpu"}, platforms
    me.finish(lambda: weights_of(tree), tree, float(loss_of(tree.value, held_out)))


if __name__ == "__main__":
    train(Role())
