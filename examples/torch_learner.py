"""A learner in PyTorch. ``mlx_learner.py`` beside this file is its twin, and both join one run.

    uv run examples/torch_learner.py runs/twins --learners 2     in one terminal
    uv run examples/mlx_learner.py runs/twins --learners 2       in another

A small network predicts the next byte of Python source. The two scripts can share a run because
their models' parameters have the same names, dtypes and shapes.
"""

import argparse
import math
import sys
from random import Random

import torch
from torch import Tensor, nn
from torch.nn import functional

import gradientmail as gm
from gradientmail.patterns.barrier import Barrier
from windows import CONTEXT, draw, read_text

BATCH = 64
ALGORITHM = gm.DiLoCo(
    sync_every=20,
    fragments=2,
    quorum_size=2,  # a round waits for the other learner, as long as that learner is live
    outer_momentum=0.5,
)


class NextByte(nn.Module):
    """Predicts the next byte from the ``CONTEXT`` bytes before it.

    Its parameters are ``embed.weight``, and the weights and biases of ``layers.0`` and
    ``layers.1``.
    """

    def __init__(self) -> None:
        """Initialize the parameters randomly."""
        super().__init__()
        self.embed = nn.Embedding(256, 16)
        self.layers = nn.ModuleList([nn.Linear(16 * CONTEXT, 64), nn.Linear(64, 256)])

    def forward(self, windows: Tensor) -> Tensor:
        """The mean loss in bits per byte. ``windows`` has the shape ``(batch, CONTEXT + 1)``."""
        past = self.embed(windows[:, :-1]).flatten(1)
        logits = self.layers[1](torch.tanh(self.layers[0](past)))
        return functional.cross_entropy(logits, windows[:, -1]) / math.log(2)


def main() -> None:
    """Join the run, train until it has ``--rounds`` rounds, leave, and evaluate the last commit."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("folder", help="the folder of an existing or a new run")
    parser.add_argument(
        "--rounds", type=int, default=100, help="train until the run has this many rounds"
    )
    parser.add_argument(
        "--learners", type=int, default=1, help="begin when this many learners have joined"
    )
    options = parser.parse_args()

    torch.set_num_threads(1)  # the model is small
    text, random, model = read_text(), Random(), NextByte()
    training, held_out = text[: -len(text) // 10], text[-len(text) // 10 :]
    optimizer = torch.optim.Adam(model.parameters(), lr=2e-3)
    mailbox = gm.FilesystemMailbox(options.folder)
    with gm.Session(
        model,
        algorithm=ALGORITHM,
        mailbox=mailbox,
        poll_interval=0.1,
        lease_every=2.0,
        lease_timeout=10.0,
    ) as session:
        if options.learners > 1:
            print(f"{session.learner_id} waits until {options.learners} are there", flush=True)
        barrier = Barrier(mailbox=mailbox, learner_id=session.learner_id)
        barrier.wait("start", parties=options.learners)
        print(f"{session.learner_id} trains in PyTorch, from round {session.rounds_seen + 1} on")
        while session.rounds_seen + 1 < options.rounds:
            loss = model(torch.tensor(draw(training, BATCH, random)))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            session.step(samples=BATCH)
    with torch.no_grad():
        loss = model(torch.tensor(draw(held_out, 4096, Random(0))))
    print(f"round {session.rounds_seen}: {loss.item():.3f} bits per byte of held-out text")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        print("stopped; start it again with the same line to go on")
        sys.exit(130)
