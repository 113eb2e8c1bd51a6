"""Trains an example's model for the same steps alone and in a run, and prints both losses."""

import sys
from random import Random

import numpy as np

import gradientmail as gm
import twins
from gradientmail.patterns.barrier import Barrier

STEPS = 1000


def in_jax():
    from jax_learner import OPTIMIZER, loss_of, new_parameters, train_step

    tree = gm.Tree(new_parameters())
    state = OPTIMIZER.init(tree.value)

    def step(batch):
        nonlocal state
        tree.value, state, _ = train_step(tree.value, state, np.array(batch))

    return tree, step, lambda batch: loss_of(tree.value, np.array(batch))


def in_torch():
    import torch

    from torch_learner import NextByte

    model = NextByte()
    optimizer = torch.optim.Adam(model.parameters(), lr=2e-3)

    def step(batch):
        optimizer.zero_grad()
        model(torch.tensor(batch)).backward()
        optimizer.step()

    return model, step, lambda batch: model(torch.tensor(batch))


if __name__ == "__main__":
    make = {"jax": in_jax, "torch": in_torch}[sys.argv[1]]
    text = twins.Text()
    text._random = Random(sys.argv[1])
    batches = [text.batch() for _ in range(STEPS)]
    _, step, loss = make()
    for batch in batches:
        step(batch)
    print(loss(text.held_out()).item())

    model, step, loss = make()
    lockstep = gm.DiLoCo(20, 1, quorum_size=2, overlap_steps=0)
    with gm.Session(model, "run", algorithm=lockstep) as session:
        barrier = Barrier(mailbox="run", learner_id=session.learner_id)
        for number, batch in enumerate(batches, 1):
            step(batch)
            if number % lockstep.sync_every == 0:  # as if both had the same speed
                barrier.wait(f"step-{number}", parties=2)
            session.step(samples=len(batch))
    print(loss(text.held_out()).item())
