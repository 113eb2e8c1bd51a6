"""The snippets of docs/frameworks.md train. Keras's is with the tests of its callback."""

from dataclasses import replace

import jax
from flax import nnx
from tests.docs.pages import snippets
from tests.frameworks.kit import QUICK, X, same
from tests.frameworks.test_jax import Net, descend, leaves, loss_of, new_params

import gradientmail as gm

TOTAL = 30 * len(X)


def run(heading, **names):
    names |= {"mailbox": "run", "loader": [X] * 60}
    exec(snippets("docs/frameworks.md")[heading][0].replace("100_000", str(TOTAL)), names)
    return names


def test_jax_ends_with_the_run():
    def train_step(params, count, batch):
        return descend(params), count + 1, jax.jit(loss_of)(params)

    commit = gm.Tree(new_params())
    gm.Session(commit, "run", algorithm=replace(QUICK, total_samples=TOTAL)).close()
    names = run("JAX", params=new_params(), opt_state=0, train_step=train_step)
    gm.align(commit, "run")
    assert 30 <= names["opt_state"] < 60
    assert loss_of(commit.value) == loss_of(names["params"]) < loss_of(new_params()) / 4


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
    run(
        "Flax NNX",
        model=model,
        train_step=train_step,
        gm=gm,
        run=replace(QUICK, total_samples=2 * TOTAL),
    )
    gm.align(gm.Tree(commit, trained=nnx.LoRAParam), "run")
    assert same(leaves(commit.out), leaves(model.out))
    assert commit() < Net(0)()
