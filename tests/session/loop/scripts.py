"""A small training script, which runs with a session or without one."""

import copy
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import torch
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.session.session import worker_of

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
        self.events = []
        self.rates = []
        """The learning rate that each step has really used."""

    def session(self, store, **options):
        usual = {
            "optimizer": self.optimizer,
            "callbacks": [self.events.append],
            "poll_interval": 0.01,
        }
        return gm.Session(self.model, store, **usual | options)

    def cautions(self):
        """The subjects of the warnings about the loop and its job."""
        kinds = gm.events.LoopCaution, gm.events.JobCaution
        return [event.subject for event in self.events if isinstance(event, kinds)]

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


def run_at(step, total, *, samples=8, store=None, paces=()):
    """A run of ``total`` steps, whose only node has left after ``step`` of them.

    It has recorded the ``paces`` of some schedulers, which are their moves in a step.
    """
    store = store or gm.MemoryMailbox()
    script = Script(seed=5)
    with script.session(store, learner_id="earlier") as session:
        next(numbers := session.steps(range(step - 1, total), samples=samples, every=()))
        worker = worker_of(session)
        report = worker.report_loop
        worker.report_loop = lambda state: report(
            replace(state, paces=paces, offsets=(0,) * len(paces))
        )
        script.step()
        numbers.close()
    return store


LOCKSTEP = gm.DiLoCo(4, 2, overlap_steps=0, quorum_size=2, flush_on_close=True)
"""Options under which two nodes take turns at the same pace, whatever the threads do."""


def together(train, *scripts, store=None, **options):
    """Call ``train(script, session, meet)`` for each script on a thread of its own.

    It must call ``meet`` once its session has joined. Returns the results.
    """
    store = store or gm.MemoryMailbox()
    barrier = threading.Barrier(len(scripts), timeout=60)

    def node(name, script):
        own = {key: value(script) if callable(value) else value for key, value in options.items()}
        waits = [barrier.wait]
        with script.session(store, learner_id=name, **{"algorithm": LOCKSTEP} | own) as session:
            return train(script, session, lambda: waits and waits.pop()())

    with ThreadPoolExecutor(len(scripts)) as threads:
        return list(threads.map(node, "abcd", scripts))


def one_epoch(session, loader):
    """The batches of a job that has one epoch."""
    loader = session.shard(loader)
    return (batch for _ in session.epochs(1) for batch in loader)
