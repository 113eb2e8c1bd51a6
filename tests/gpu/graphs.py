"""A whole training step as a CUDA graph."""

import torch
from tests.gpu import toy
from tests.gpu.device import DEVICE, IS_CUDA
from torch.nn.functional import cross_entropy


def capturable_adamw(model):
    """Return an optimizer whose step a CUDA graph can hold."""
    return torch.optim.AdamW(model.parameters(), lr=toy.RATE, capturable=IS_CUDA)


class CapturedStep:
    """Captures ``toy.train_step``. A call replays it on a batch, and returns the loss.

    On a CPU, a step that runs none of the optimizer's hooks stands in for the replay.
    """

    def __init__(self, model, optimizer, *, warm_up=True):
        self._model = model
        self._optimizer = optimizer
        self._inputs, self._targets = (part.to(DEVICE) for part in toy.examples(toy.BATCH, seed=3))
        if IS_CUDA:
            if warm_up:
                self._warm_up()
            self._graph = torch.cuda.CUDAGraph()
            optimizer.zero_grad()
            with torch.cuda.graph(self._graph):
                self._loss = self._step()

    def __call__(self, inputs, targets):
        self._inputs.copy_(inputs)
        self._targets.copy_(targets)
        if not IS_CUDA:
            return self._step_without_hooks()
        self._graph.replay()
        return self._loss

    def _step(self):
        return toy.train_step(self._model, self._optimizer, self._inputs, self._targets)

    def _warm_up(self):
        side = torch.cuda.Stream()
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            for _ in range(3):
                self._step()
        torch.cuda.current_stream().wait_stream(side)

    def _step_without_hooks(self):
        self._model.zero_grad()
        loss = cross_entropy(self._model(self._inputs), self._targets)
        loss.backward()
        type(self._optimizer).step.__wrapped__(self._optimizer)
        return loss.detach()
