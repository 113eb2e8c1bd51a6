"""The snippets of docs/frameworks.md train. Keras's is with the tests of its callback."""

from dataclasses import replace

import jax
import optax
from flax import nnx
from tests.docs.pages import snippets
from tests.frameworks.kit import QUICK, X, same
from tests.frameworks.test_jax import Net, leaves, loss_of, new_params

import gradientmail as gm

TOTAL = 30 * len(X)


def run(heading, **names):
    names |= {"mailbox": "run", "loader": [X] * 60}
    exec(
        snippets("docs/frameworks.md")[heading][0]
        .replace("100_000", str(TOTAL))
        .replace("1e-3", "0.1"),
        names,
    )
    return names


def test_jax_ends_with_the_run():
    @jax.jit
    def train_step(params, state, batch):
        loss, gradients = jax.value_and_grad(loss_of)(params)
        updates, state = optax.inject_hyperparams(optax.adamw)(1).update(gradients, state, params)
        return optax.apply_updates(params, updates), state, loss

    commit = gm.Tree(new_params())
    gm.Session(commit, "run", algorithm=replace(QUICK, total_samples=TOTAL)).close()
    names = run("JAX", params=new_params(), train_step=train_step)
    gm.align(commit, "run")
    assert 30 <= names["opt_state"].count < 60
    assert names["opt_state"].hyperparams["learning_rate"] < 0.1 / 20
    assert loss_of(commit.value) == loss_of(names["params"]) < loss_of(new_params()) / 4


def test_the_optimizer_for_jax_keeps_its_betas_beside_bfloat16_parameters():
    setup = snippets("docs/frameworks.md")["JAX"][0].partition("run =")[0]
    names = {"params": {"weight": jax.numpy.ones(4, "bfloat16")}}
    exec(setup, names)
    assert names["opt_state"].hyperparams["b2"] < 1


def test_the_snippet_for_nnx_trains():
    @nnx.jit
    def train_step(model, optimizer, batch):
        loss, grads = nnx.value_and_grad(Net.__call__, argnums=nnx.DiffState(0, nnx.LoRAParam))(
            model
        )
        optimizer.update(model, grads)
        return loss

    model = Net(0)
    commit = Net(0)
    gm.Session(
        gm.Tree(commit, trained=nnx.LoRAParam), "run", algorithm=replace(QUICK, total_samples=TOTAL)
    ).close()
    run("Flax NNX", model=model, train_step=train_step, gm=gm, optax=optax)
    gm.align(gm.Tree(commit, trained=nnx.LoRAParam), "run")
    assert same(leaves(commit.out), leaves(model.out))
    assert commit() < Net(0)()
