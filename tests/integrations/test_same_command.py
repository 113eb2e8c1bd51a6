"""One script with a fixed seed, started again with an empty disk, in both trainers."""

import itertools
import logging
from pathlib import Path
from unittest.mock import patch

import lightning as L
import pytest
import torch
from tests.integrations import kit, test_lightning, test_transformers
from tests.integrations.kit import RUN, commit, language_model, rows, same, weights
from tests.integrations.modules import QUIET, Module
from torch.optim.lr_scheduler import LinearLR
from torch.utils.data import DataLoader, DistributedSampler

import gradientmail as gm
from gradientmail.commands import main

STEPS = 20


class Node:
    """Notes each step's batch and rate. Alone, its rate would fall from 20 to 1 thousandths."""

    def __init__(self, total, name="a", dies_at=None):
        self.batches = []
        self.rates = []
        self.events = []
        self.dies_at = dies_at
        algorithm = gm.DiLoCo(2, 1, overlap_steps=0, flush_on_close=True, total_samples=total)
        self.options = {"algorithm": algorithm, "learner_id": name, "count": "samples"}
        self.options["restart"] = True
        self.options["callbacks"] = [self.events.append, gm.events.log_events]

    @property
    def cautions(self):
        return [event.subject for event in kit.of_kind(self.events, gm.events.JobCaution)]

    def watch(self, model, optimizer):
        def see(_, __, batch):
            if len(self.rates) == self.dies_at:
                raise ZeroDivisionError
            if model.training:
                self.batches.append(batch["labels"].tolist())
                self.rates.append(round(1000 * optimizer().param_groups[0]["lr"], 3))

        self.model = model
        model.register_forward_pre_hook(see, with_kwargs=True)


def transformers(node, resume=None, **arguments):
    callback = test_transformers.GradientMailCallback(RUN, **node.options)
    linear = {"max_steps": STEPS, "learning_rate": 0.02, "lr_scheduler_type": "linear"}
    trainer = test_transformers.trainer_with(callback, data=rows(64), **linear | arguments)
    node.watch(trainer.model, lambda: trainer.optimizer)
    trainer.train(resume)
    return node


def lightning(node, interval="step", length=STEPS, workers=0, data=64, size=2, **arguments):
    class Scheduled(Module):
        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), lr=0.02)
            linear = LinearLR(optimizer, 1.0, 0.0, length)
            return [optimizer], [{"scheduler": linear, "interval": interval}]

    L.seed_everything(0)
    callback = test_lightning.GradientMailCallback(RUN, submodule="model", **node.options)
    module = Scheduled()
    loader = DataLoader(rows(data), size, True, num_workers=workers)
    node.watch(module.model, module.optimizers)
    arguments |= {"max_steps": STEPS, "max_epochs": -1}
    test_lightning.fitted(callback, module=module, data=loader, **arguments)
    return node


def lightning_with_workers(node):
    return lightning(node, workers=1)


in_both_trainers = pytest.mark.parametrize("script", [transformers, lightning])


@pytest.mark.parametrize("script", [transformers, lightning, lightning_with_workers])
def test_a_replacement_goes_on_at_the_rate_of_the_run_on_other_batches(script):
    with pytest.raises(ZeroDivisionError):
        script(first := Node(20, dies_at=6))
    second = script(Node(20, "b"))
    assert (first.rates, second.rates) == ([20, 18, 16, 14, 12, 10], [8, 6, 4, 2])
    assert first.batches[:2] != second.batches[:2]
    late = script(Node(20, "c"))
    assert late.rates == [1]
    assert same(weights(late.model), weights(second.model))
    assert same(weights(late.model), commit(language_model()))
    assert not kit.of_kind(second.events, gm.events.SameBatches)
    assert "schedule" not in second.cautions + late.cautions


@in_both_trainers
def test_the_schedule_waits_for_a_run_that_is_longer_than_the_trainer(script):
    assert script(node := Node(80)).rates == [20 - step // 2 for step in range(STEPS)]
    assert [event.progress for event in kit.of_kind(node.events, gm.events.RunUnfinished)] == [0.5]


@in_both_trainers
def test_without_a_length_a_second_start_is_warned_of_its_rate_and_its_batches(script):
    first = script(Node(None))
    second = script(Node(None, "b"))
    assert (first.batches, first.rates) == (second.batches, list(range(20, 0, -1)))
    assert [event.other for event in kit.of_kind(second.events, gm.events.SameBatches)] == ["a"]
    assert (first.cautions, second.cautions) == ([], ["schedule"])


def test_a_constant_rate_on_other_batches_draws_no_warning():
    transformers(Node(None), max_steps=5, lr_scheduler_type="constant")
    second = transformers(Node(None, "b"), max_steps=5, lr_scheduler_type="constant", seed=1)
    assert not kit.of_kind(second.events, gm.events.SameBatches)
    assert second.cautions == []


def test_a_schedule_by_epochs_follows_the_run_inside_an_epoch():
    node = lightning(Node(16), interval="epoch", length=4, data=10)
    assert node.rates == [20, 20, 15, 15, 10, 10, 5, 5]


def test_after_an_older_checkpoint_the_run_sets_the_data_and_the_rate():
    with pytest.raises(ZeroDivisionError):
        transformers(first := Node(20, dies_at=6), save_steps=4)
    second = transformers(Node(20), "out/checkpoint-4")
    assert second.rates[:2] == [8, 6]
    assert not any(batch in first.batches for batch in second.batches)


def test_a_longer_fork_takes_the_schedule_of_a_checkpoint_back():
    transformers(Node(20), save_steps=10)
    Path(RUN).rename("short")
    assert main(["fork", "short", RUN, "--set", "total_samples=40"]) == 0
    assert transformers(Node(40), "out/checkpoint-10").rates == list(range(10, 0, -1))


def planning(name="a", **options):
    """A node that leaves the run's length to the trainer."""
    node = Node(None, name, **options)
    del node.options["count"]
    node.options["total_samples"] = "trainer"
    node.options["algorithm"] = gm.DiLoCo.auto(
        sync_every=2, sync_warmup=0, fragments=1, overlap_steps=0
    )
    return node


def length_and_progress():
    """Join to look at the run. This session's own warning is kept out of the log."""
    with (
        patch.object(logging.getLogger("gradientmail"), "disabled", new=True),
        gm.Session(language_model(), RUN, callbacks=(), restart=True) as session,
    ):
        return session.algorithm.total_samples, session.progress


@in_both_trainers
def test_nodes_with_other_batch_sizes_share_the_steps_of_the_creator(script, caplog):
    with pytest.raises(ZeroDivisionError):
        script(first := planning(dies_at=8))
    size = {"per_device_train_batch_size": 4} if script is transformers else {"size": 4}
    second = script(planning("b"), **size)
    assert (first.rates, second.rates) == (list(range(20, 12, -1)), [12, 10, 8, 6, 4, 2])
    assert length_and_progress() == (40, 1)
    assert "total_samples" not in caplog.text


def test_the_plan_follows_a_batch_size_that_the_trainer_has_lowered():
    def run_out(_, __, batch):
        if len(batch["labels"]) > 1:
            raise RuntimeError("CUDA out of memory.")

    callback = test_transformers.GradientMailCallback(RUN, **(node := planning()).options)
    arguments = {"max_steps": -1, "num_train_epochs": 1, "auto_find_batch_size": True}
    trainer = test_transformers.trainer_with(callback, data=rows(12), **arguments)
    trainer.model.register_forward_pre_hook(run_out, with_kwargs=True)
    node.watch(trainer.model, lambda: trainer.optimizer)
    trainer.train()
    assert (len(node.batches), length_and_progress()) == (12, (12, 1))


def test_a_trainer_alone_ends_the_run_with_its_last_step_though_epochs_end_in_short_steps():
    arguments = {"max_steps": -1, "num_train_epochs": 3, "gradient_accumulation_steps": 2}
    callback = test_transformers.GradientMailCallback(RUN, total_samples="trainer")
    steps = test_transformers.trained(callback, data=rows(9), **arguments).state.max_steps
    assert length_and_progress() == (4 * steps, 1)
    Path(RUN).rename("first")
    callback = test_lightning.GradientMailCallback(RUN, total_samples="trainer", submodule="model")
    arguments = {"data": DataLoader(rows(9), 2), "max_epochs": 3, "accumulate_grad_batches": 2}
    assert test_lightning.fitted(callback, **arguments).global_step == 9
    assert length_and_progress() == (36, 1)


@in_both_trainers
def test_a_length_in_examples_is_warned_of_at_the_first_step_if_tokens_count(script, caplog):
    node = Node(None, dies_at=1)
    node.options |= {"count": "auto", "total_samples": 2 * STEPS - 12}
    with pytest.raises(ZeroDivisionError):
        script(node)
    assert caplog.text.count("total_samples=28 counts tokens") == 1
    assert "of the trainer's 20 steps" in caplog.text


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"total_samples": "epochs"}, "'epochs'"),
        ({"total_samples": 0}, "total_samples"),
        ({"algorithm": gm.DiLoCo.auto(total_samples=5)}, "twice"),
        ({"algorithm": gm.DiLoCo()}, "DiLoCo.auto"),
        ({"count": len}, "count="),
    ],
)
def test_a_length_that_cannot_work_is_refused_at_once(options, words):
    with pytest.raises(ValueError, match=words):
        test_transformers.GradientMailCallback(RUN, **{"total_samples": "trainer"} | options)


def test_a_trainer_without_an_end_cannot_give_the_run_one():
    callback = test_lightning.GradientMailCallback(RUN, total_samples="trainer")
    with pytest.raises(ValueError, match="limit its steps"):
        test_lightning.fitted(callback, data=test_lightning.Unsized())
    assert not Path(RUN).exists()


def test_reloaded_loaders_keep_an_order_of_the_node_in_every_epoch():
    class Reloading(Module):
        def train_dataloader(self):
            return DataLoader(rows(12), 2, sampler=DistributedSampler(range(12), 1, 0))

    orders = set()
    for name in "ab":
        node = Node(1000, name)
        module = Reloading()
        node.watch(module.model, module.optimizers)
        callback = test_lightning.GradientMailCallback(RUN, **node.options)
        reloading = {"max_epochs": 3, "reload_dataloaders_every_n_epochs": 1}
        L.Trainer(callbacks=[callback], **QUIET | reloading).fit(module)
        orders |= set(map(str, itertools.batched(node.batches, 6)))
    assert len(orders) == 6


def test_a_late_node_unfreezes_by_the_progress_of_the_run():
    def unfreeze(trainer, module):
        trainer.optimizers[0].param_groups[0]["lr"] = 0.01 * (callback.progress * 4 >= 3)

    with pytest.raises(ZeroDivisionError):
        lightning(Node(24, dies_at=6))
    node = Node(24, "b")
    node.options |= {"changes": ["lr", "schedulers"], "deal": "other"}
    module = Module()
    node.watch(module.model, module.optimizers)
    module.configure_optimizers = lambda: torch.optim.SGD(module.parameters(), lr=0.0)
    callback = test_lightning.GradientMailCallback(RUN, submodule="model", **node.options)
    hook = L.pytorch.callbacks.LambdaCallback(on_train_epoch_start=unfreeze)
    test_lightning.fitted(callback, hook, module=module, max_epochs=4)
    assert node.rates == [0, 0, 0, 10, 10, 10]


def test_the_progress_of_the_run_can_be_read_in_any_hook():
    with pytest.raises(ZeroDivisionError):
        lightning(Node(24, dies_at=6))
    node = Node(24, "b")
    node.options |= {"changes": ["lr", "schedulers"], "deal": "other"}
    seen = []
    callback = test_lightning.GradientMailCallback(RUN, submodule="model", **node.options)
    hooks = "on_fit_start", "on_train_epoch_start", "on_train_end"
    note = dict.fromkeys(hooks, lambda *_: seen.append(callback.progress))
    test_lightning.fitted(callback, L.pytorch.callbacks.LambdaCallback(**note), max_epochs=4)
    # Its first steps show the node how long an epoch is. It then begins epochs 1 and 2 at once.
    assert seen == [0, 0.5, 2 / 3, 2 / 3, 0.75, 1]


@pytest.mark.parametrize(("total", "told"), [(24, "epoch 4 of 5"), (30, None)])
def test_a_node_whose_data_is_not_dealt_is_told_if_the_run_ends_before_its_last_epoch(total, told):
    node = Node(total)
    for _ in range(2):  # the second finds the run finished
        callback = test_lightning.GradientMailCallback(RUN, deal=False, **node.options)
        test_lightning.fitted(callback, max_epochs=5)
    found = [told in line for line in map(str, node.events) if "current_epoch" in line]
    assert found == [True] * bool(told)
