"""A node in PyTorch. ``mlx_learner.py`` beside this file is its twin, and both join one run.

    uv run examples/torch_learner.py runs/twins --learners 2     in one terminal
    uv run examples/mlx_learner.py runs/twins --learners 2       in another

A small network predicts the next byte of Python source. The two scripts can share a run because
their models' parameters have the same names, dtypes and shapes.
"""

import math
from argparse import Namespace

import torch
from torch import Tensor, nn
from torch.nn import functional

import gradientmail as gm
import twins
from twins import BATCH
from windows import CONTEXT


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
        hidden = torch.tanh(self.layers[0](past))
        logits = self.layers[1](hidden)
        return functional.cross_entropy(logits, windows[:, -1]) / math.log(2)


def train(options: Namespace) -> None:
    """Join the run, train until it has ``--rounds`` rounds, leave, and evaluate the last commit."""
    torch.set_num_threads(1)  # the model is small
    text = twins.Text()
    model = NextByte()
    optimizer = torch.optim.Adam(model.parameters(), lr=2e-3)
    with gm.Session(model, options.folder, optimizer=optimizer, **twins.SESSION) as session:
        twins.begin_together(session, options, "PyTorch")
        for batch in twins.batches(session, text, options):
            loss = model(torch.tensor(batch))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            session.step(samples=BATCH, loss=loss)
    held_out_loss = model(torch.tensor(text.held_out()))
    twins.show_result(session, held_out_loss.item())


if __name__ == "__main__":
    twins.main(train, __doc__)
