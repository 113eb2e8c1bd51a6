"""The snippets of docs/frameworks.md train. Keras's is with the tests of its callback."""

from dataclasses import replace

import jax
import mlx.core as mx
import numpy as np
from flax import nnx
from mlx.optimizers import Adam
from mlx.utils import tree_flatten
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


def test_the_snippet_for_mlx_lm_trains():
    from mlx_lm.models import llama
    from mlx_lm.tuner import TrainingArgs, linear_to_lora_layers
    from mlx_lm.tuner.trainer import evaluate

    def new_model():
        mx.random.seed(0)
        model = llama.Model(llama.ModelArgs("llama", 16, 1, 16, 2, 1e-5, 8))
        model.freeze()
        linear_to_lora_layers(model, 1, {"rank": 2, "scale": 2.0, "dropout": 0.0})
        return model

    mx.set_default_device(mx.cpu)
    mx.disable_compile()  # on a CPU it needs a C++ compiler
    rows = [([1, 2, 3, 4] * 2, 0)] * 8
    commit = new_model()
    args = TrainingArgs(batch_size=2, iters=1000, val_batches=2, grad_accumulation_steps=2)
    gm.Session(commit, "run", algorithm=replace(QUICK, total_samples=80)).close()
    optimizer = Adam(0.01)
    run("MLX", model=new_model(), optimizer=optimizer, train_set=rows, valid_set=rows, args=args)
    gm.align(commit, "run")
    saved = mx.load(args.adapter_file)
    assert all(np.array_equal(saved[n], x) for n, x in tree_flatten(commit.trainable_parameters()))
    assert 20 <= optimizer.step.item() < 100
    assert evaluate(commit, rows, 2, 1) < 0.8 * evaluate(new_model(), rows, 2, 1)
