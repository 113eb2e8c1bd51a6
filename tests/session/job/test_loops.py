"""The contract of jobs, in each form of a plain PyTorch loop."""

from contextlib import nullcontext
from pathlib import Path

import torch
from tests.session.job import taught
from tests.session.job.contract import EXAMPLES, RUN, JobContract
from tests.session.job.state_contract import EPOCHS, StateContract
from torch.optim.lr_scheduler import LinearLR
from torch.utils.data import DataLoader

import gradientmail as gm

ROWS = torch.randn(EXAMPLES, 4, generator=torch.Generator().manual_seed(0))


class LoopContract(JobContract):
    stores_unit = False

    def batches(self, script, session, loader):
        """Yield the batches that the loop trains on."""
        raise NotImplementedError

    def train(self, script):
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), script.rate, script.momentum)
        scheduler = LinearLR(optimizer, 1.0, 0.0, script.steps)
        loader = DataLoader(ROWS, script.batch_size)
        if script.is_plain:
            session = nullcontext()
            batches = (rows for _ in range(script.epochs) for rows in loader)
        else:
            options = {"optimizer": optimizer, "scheduler": scheduler, **script.options}
            session = gm.Session(model, script.mailbox, **options)
            batches = self.batches(script, session, loader)

        def note_step(*_):
            script.note_step(optimizer.param_groups[0]["lr"])
            if script.is_spoiled:
                model.bias.grad.fill_(torch.nan)

        with session:
            for rows in batches:
                model(rows).square().mean().backward()
                with optimizer.register_step_pre_hook(note_step):  # after the session's hook
                    optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
                torch.save(model.state_dict(), Path(script.name, "model.pt"))
                if script.is_stopping:
                    break
        return [parameter.detach().numpy() for parameter in model.parameters()]


class TestEpochs(LoopContract):
    stored_samples = 180

    def batches(self, script, session, loader):
        loader = session.shard(loader)
        for _ in session.epochs(script.epochs):
            yield from loader


class TestSteps(LoopContract):
    def batches(self, script, session, loader):
        for _ in session.steps(script.steps, samples=script.batch_size, every=()):
            yield ROWS[: script.batch_size]


class TestState(StateContract):
    fresh = taught.Taught

    def fit(self, model, options, after_step):
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        session = gm.Session(model, RUN, optimizer=optimizer, **options)
        loader = session.shard(DataLoader(taught.ROWS, 4))
        for _ in session.epochs(EPOCHS):
            for rows in loader:
                model(rows)["loss"].backward()
                optimizer.step()
                optimizer.zero_grad()
                after_step()
