"""A small training script, which runs with a session or without one."""

import copy

import torch
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR
from torch.utils.data import DataLoader

import gradientmail as gm

ROWS = torch.randn(96, 4, generator=torch.Generator().manual_seed(0))


class Script:
    def __init__(self, *, batch_size=8, accumulation=1, epochs=4, seed=0):
        torch.manual_seed(seed)
        self.model = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Linear(6, 1))
        self.average = copy.deepcopy(self.model)
        groups = [{"params": layer.parameters()} for layer in self.model]
        self.optimizer = torch.optim.SGD(groups, lr=0.01)
        self.loader = DataLoader(ROWS, batch_size)
        self.accumulation = accumulation
        steps = epochs * (len(self.loader) // accumulation)
        self.scheduler = OneCycleLR(self.optimizer, 0.05, steps, cycle_momentum=False)
        self.rates = []
        """The learning rate that each step has really used."""

    def session(self, store, **options):
        usual = {"optimizer": self.optimizer, "callbacks": (), "poll_interval": 0.01}
        return gm.Session(self.model, store, **usual | options)

    def loss(self, rows):
        return (self.model(rows) - rows[:, :1].sin()).square().mean()

    def update(self):
        def note(optimizer, *_):
            self.rates.append(optimizer.param_groups[-1]["lr"])

        with self.optimizer.register_step_pre_hook(note):
            self.optimizer.step()
        self.optimizer.zero_grad()

    def step(self, rows=ROWS):
        self.loss(rows).backward()
        self.update()

    def epoch(self, loader):
        """Train, and return the number of batches."""
        for count, rows in enumerate(loader, 1):
            self.loss(rows).backward()
            if count % self.accumulation == 0:
                self.update()
                self.scheduler.step()
        return count


def values(model):
    tensors = model.state_dict().values()
    return torch.cat([tensor.flatten() for tensor in tensors if tensor.is_floating_point()])


def commit(store):
    model = Script(seed=9).model
    gm.align(model, store)
    return values(model)


def run_at(step, total, *, samples=8, store=None):
    """A run of ``total`` steps, whose only node has left after ``step`` of them."""
    store = store or gm.MemoryMailbox()
    script = Script(seed=5)
    with script.session(store, learner_id="earlier") as session:
        next(numbers := session.steps(range(step - 1, total), samples=samples))
        script.step()
        numbers.close()
    return store
