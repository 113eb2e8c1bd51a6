"""A node in JAX with optax. It can share a run with its twin, ``torch_learner.py``.

    uv run --group frameworks examples/jax_learner.py runs/twins --learners 2     in one terminal
    uv run examples/torch_learner.py runs/twins --learners 2                      in another

A small network predicts the next byte of Python source.
"""

import math
from argparse import Namespace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gradientmail as gm
import twins
from twins import BATCH
from windows import CONTEXT

OPTIMIZER = optax.adam(2e-3)


def new_parameters() -> dict[str, Any]:
    """Random parameters with the twin's names and shapes, such as ``layers.0.weight``."""
    random = np.random.default_rng()

    def linear(inputs: int, outputs: int) -> dict[str, jax.Array]:
        weight = random.uniform(-1, 1, (outputs, inputs)) / math.sqrt(inputs)
        return {"weight": jnp.array(weight), "bias": jnp.zeros(outputs)}

    embed = {"weight": jnp.array(random.normal(size=(256, 16)))}
    return {"embed": embed, "layers": [linear(16 * CONTEXT, 64), linear(64, 256)]}


@jax.jit
def loss_of(params: Any, windows: jax.Array) -> jax.Array:
    """The mean loss in bits per byte. ``windows`` has the shape ``(batch, CONTEXT + 1)``."""
    first, last = params["layers"]
    past = params["embed"]["weight"][windows[:, :-1]].reshape(len(windows), -1)
    hidden = jnp.tanh(past @ first["weight"].T + first["bias"])
    logits = hidden @ last["weight"].T + last["bias"]
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, windows[:, -1])
    return losses.mean() / math.log(2)


@partial(jax.jit, donate_argnums=(0, 1))
def train_step(params: Any, state: Any, windows: jax.Array) -> tuple[Any, Any, jax.Array]:
    """The parameters and the optimizer's state after one step, and the loss."""
    loss, gradients = jax.value_and_grad(loss_of)(params, windows)
    updates, state = OPTIMIZER.update(gradients, state)
    return optax.apply_updates(params, updates), state, loss


def train(options: Namespace) -> None:
    """Join the run, train until it has ``--rounds`` rounds, leave, and evaluate the last commit."""
    text = twins.Text()
    params = gm.Tree(new_parameters())
    state = OPTIMIZER.init(params.value)
    with gm.Session(params, options.folder, **twins.SESSION) as session:
        twins.begin_together(session, options, "JAX")
        for batch in twins.batches(session, text, options):
            params.value, state, loss = train_step(params.value, state, np.array(batch))
            session.step(samples=BATCH, loss=loss)
    held_out_loss = loss_of(params.value, np.array(text.held_out()))
    twins.show_result(session, float(held_out_loss))


if __name__ == "__main__":
    twins.main(train, __doc__)
