"""A node in MLX. ``torch_learner.py`` beside this file is its twin, and both join one run.

    uv run examples/torch_learner.py runs/twins --learners 2     in one terminal
    uv run examples/mlx_learner.py runs/twins --learners 2       in another

A small network predicts the next byte of Python source. The two scripts can share a run because
their models' parameters have the same names, dtypes and shapes.
"""

import math
from argparse import Namespace

import mlx.core as mx
from mlx import nn, optimizers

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
        self.layers = [nn.Linear(16 * CONTEXT, 64), nn.Linear(64, 256)]

    def __call__(self, windows: mx.array) -> mx.array:
        """The mean loss in bits per byte. ``windows`` has the shape ``(batch, CONTEXT + 1)``."""
        past = self.embed(windows[:, :-1]).flatten(1)
        hidden = mx.tanh(self.layers[0](past))
        logits = self.layers[1](hidden)
        return nn.losses.cross_entropy(logits, windows[:, -1], reduction="mean") / math.log(2)


def train(options: Namespace) -> None:
    """Join the run, train until it has ``--rounds`` rounds, leave, and evaluate the last commit."""
    text = twins.Text()
    model = NextByte()
    optimizer = optimizers.Adam(learning_rate=2e-3)
    loss_and_gradients = nn.value_and_grad(model, model)
    with gm.Session(model, options.folder, **twins.SESSION) as session:
        twins.begin_together(session, options, "MLX")
        for batch in twins.batches(session, text, options):
            loss, gradients = loss_and_gradients(mx.array(batch))
            optimizer.update(model, gradients)
            mx.eval(loss, model.parameters(), optimizer.state)
            session.step(samples=BATCH, loss=loss)
    held_out_loss = model(mx.array(text.held_out()))
    twins.show_result(session, held_out_loss.item())


if __name__ == "__main__":
    twins.main(train, __doc__)
