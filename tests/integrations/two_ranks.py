"""Run by torchrun: trains with each framework in a folder of its own, and saves what came of it."""

import contextlib
import gc
import signal
from dataclasses import replace
from pathlib import Path

import lightning as L
import torch
import torch.distributed as dist
from tests.integrations import kit, test_lightning, test_preemption, test_transformers
from tests.integrations import test_same_command as same
from tests.integrations.kit import LOCKSTEP, RUN, language_model, rows, weights
from tests.integrations.modules import QUIET, Module
from torch.utils.data import DataLoader

from gradientmail.integrations import lightning, transformers

JOINING = {name: value for name, value in LOCKSTEP.items() if name != "algorithm"}


def with_transformers():
    """Interrupted after the checkpoint of step 6, resumed, and stopped early after step 9."""
    test_transformers.interrupted(
        transformers.GradientMailCallback(RUN, count="samples", **LOCKSTEP), data=rows(12)
    )
    dist.barrier()
    trainer = test_transformers.trainer_with(
        transformers.GradientMailCallback(RUN, count="samples", **JOINING),
        test_transformers.at("on_evaluate", 9, test_transformers.stop),
        data=rows(12),
        max_steps=30,
        eval_strategy="epoch",
    )
    trainer.train(True)
    return trainer.model


class Requeued(Module):
    """Saves in a signal handler, as Lightning does on Slurm. The ranks are at different points."""

    def on_train_batch_start(self, *_):
        self.interrupt_at(1, 8)

    def on_before_zero_grad(self, *_):
        self.interrupt_at(0, 7)

    def interrupt_at(self, rank, step):
        if (self.global_rank, self.global_step) == (rank, step):
            (callback,) = (
                candidate for candidate in self.trainer.callbacks if hasattr(candidate, "session")
            )
            signal.signal(signal.SIGUSR1, lambda *_: callback.state_dict())
            signal.raise_signal(signal.SIGUSR1)


def with_lightning():
    """Interrupted after the checkpoint of step 6, and resumed until step 10."""

    def fit(options, **arguments):
        callback = lightning.GradientMailCallback(
            RUN, count="samples", submodule="model", **options
        )
        on_two_ranks = {"devices": 2, "strategy": "ddp", "max_epochs": -1, "max_steps": 10}
        return test_lightning.fitted(
            callback, data=DataLoader(rows(12), 2), **on_two_ranks, **arguments
        )

    with contextlib.suppress(ZeroDivisionError):
        fit(LOCKSTEP, module=Module(fails_at=7))
    dist.barrier()
    trainer = fit(JOINING, resume="checkpoints/epoch=1-step=6.ckpt", module=Requeued())
    return trainer.lightning_module.model


def preempted_while_evaluating():
    """Only the second rank gets the signal. In Lightning, the first has more batches."""

    def send(*_):
        if dist.get_rank() == 1:
            signal.raise_signal(signal.SIGTERM)

    options = LOCKSTEP | {"stop_on": [signal.SIGTERM]}
    first = transformers.GradientMailCallback("runs/first", **options)
    sender = test_transformers.at("on_prediction_step", 3, send)
    test_transformers.trained(first, sender, data=rows(12), eval_strategy="epoch")

    second = lightning.GradientMailCallback("runs/second", **options)
    sender = test_preemption.at_step("on_validation_batch_start", 6, send)
    on_two_ranks = {"devices": 2, "strategy": "ddp", "use_distributed_sampler": False}
    trainer = L.Trainer(callbacks=[second, sender], max_epochs=9, **on_two_ranks, **QUIET)
    trainer.fit(Module(), DataLoader(rows(6), 2), DataLoader(rows(3 - dist.get_rank())))
    assert first.stop_signal == second.stop_signal == signal.SIGTERM


def following_the_run():
    """In one epoch, the ranks have the same rates and share no row. Its seeds repeat a run."""
    on_two_ranks = {"devices": 2, "strategy": "ddp"}
    for script, arguments in ((same.transformers, {}), (same.lightning, on_two_ranks)):
        nodes = []
        ranks = [None, None]
        for start in "ab":
            (folder := Path(f"following-{script.__name__}-{start}")).mkdir(exist_ok=True)
            with contextlib.chdir(folder):
                nodes.append(script(same.Node(32), **arguments))
        assert nodes[0].batches == nodes[1].batches
        dist.all_gather_object(ranks, (nodes[0].rates, nodes[0].batches))
        assert ranks[0][0] == ranks[1][0]
        assert nodes[0].rates[::2] == [20, 15, 10, 5]
        assert len({tuple(row) for _, batches in ranks for batch in batches for row in batch}) == 32


def with_snippet(heading):
    model = language_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if dist.get_rank() == 0:
        run = replace(LOCKSTEP["algorithm"], total_samples=48)
        kit.create_run(model, algorithm=run, **JOINING)
    dist.barrier()
    code = kit.snippet(heading).replace("Fabric()", "Fabric(accelerator='cpu', devices=2)")
    exec(code, {"model": model, "optimizer": optimizer, "loader": DataLoader(rows(16), 2)})
    return model


if __name__ == "__main__":
    gc.freeze()
    kit.let_cpu_ranks_resume()
    dist.init_process_group("gloo")
    for name, train in {
        "transformers": with_transformers,
        "accelerate": lambda: with_snippet("Accelerate"),
        "lightning": with_lightning,
        "fabric": lambda: with_snippet("Fabric"),
    }.items():
        Path(name).mkdir(exist_ok=True)
        with contextlib.chdir(name):
            torch.save(weights(train()), f"rank-{dist.get_rank()}.pt")
    following_the_run()
    preempted_while_evaluating()
    dist.barrier()
    dist.destroy_process_group()
    gc.unfreeze()
