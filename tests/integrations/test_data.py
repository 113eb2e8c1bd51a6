"""What the trainers read, and the loaders and streams of their libraries."""

import itertools
import json
import re
from collections import Counter
from contextlib import suppress
from pathlib import Path

import datasets
import lightning as L
import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from datasets.distributed import split_dataset_by_node
from tests.features.sharding.test_loaders import ALL, Stream, life, node, rank_reads, train
from tests.integrations import kit, test_lightning, test_transformers
from tests.integrations.kit import RUN
from tests.integrations.modules import QUIET
from tests.promises.dealing import TRAINERS_LOADERS, check_goes_on
from tests.recordings import GOLDEN
from tests.session.models import net
from tests.session.ranks.launch import on_ranks
from torch.utils.data import DataLoader
from transformers.trainer_pt_utils import LengthGroupedSampler
from trl.trainer.grpo_trainer import RepeatSampler

import gradientmail as gm

ROWS = [{"row": row} for row in ALL]
OPTIONS = {
    "algorithm": gm.DiLoCo(2, 1, overlap_steps=0, flush_on_close=True, total_samples=60),
    "count": "samples",
}


class Noting(L.LightningModule):
    """Dies in the batch after its first ``most`` rows."""

    def __init__(self, most):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(2))
        self.read = []
        self.most = most

    def forward(self, row):
        if len(self.read) == self.most:
            raise ZeroDivisionError
        self.read += row.tolist()
        return {"loss": self.weight.sum()}

    def training_step(self, batch):
        return self(**batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def files():
    for number, part in enumerate(itertools.batched(ROWS, 10)):
        Path(f"{number}.jsonl").write_text("\n".join(map(json.dumps, part)))
    return datasets.load_dataset(
        "json", data_files="*.jsonl", split="train", streaming=True, cache_dir="cache"
    )


def transformers(data, size, most=None, workers=0, resume=None, **arguments):
    callback = test_transformers.GradientMailCallback(RUN, **OPTIONS)
    model = Noting(most)
    arguments |= {"per_device_train_batch_size": size, "dataloader_num_workers": workers}
    trainer = test_transformers.trainer_with(
        callback, model=model, data=data, max_steps=60, **arguments
    )
    with suppress(ZeroDivisionError):
        trainer.train(resume)
    return model.read


def lightning(data, size, most=None, workers=0, options=OPTIONS, **arguments):
    callback = test_lightning.GradientMailCallback(RUN, **options)
    model = Noting(most)
    loader = DataLoader(
        data, size, shuffle=data is ROWS, num_workers=workers, persistent_workers=workers > 0
    )
    trainer = L.Trainer(callbacks=[callback], **QUIET | {"max_steps": 60} | arguments)
    with suppress(ZeroDivisionError):
        trainer.fit(model, loader)
    return model.read


@pytest.mark.parametrize("script", [transformers, lightning])
@pytest.mark.parametrize(("kind", "workers"), [("table", 0), ("table", 1), ("stream", 0)])
def test_a_replacement_reads_what_the_commits_lack(script, kind, workers):
    def data():
        return ROWS if kind == "table" else files().shuffle(seed=1, buffer_size=5)

    first = script(data(), 2, 26, workers)
    assert sorted(first[:24] + script(data(), 3, None, workers)) == ALL


@pytest.mark.parametrize("kind", ["table", "stream"])
def test_a_trainer_that_resumes_discards_nothing(kind):
    data = ROWS if kind == "table" else files()
    options = {"save_steps": 2, "gradient_accumulation_steps": 3}
    first = transformers(data, 1, 18, **options)
    assert sorted(first + transformers(data, 1, resume="out/checkpoint-2", **options)) == ALL


def test_short_epochs_lose_nothing_that_workers_have_fetched():
    assert sorted(lightning(ROWS, 2, workers=1, limit_train_batches=8)) == ALL


def test_a_stream_is_dealt_in_whole_steps():
    transformers(files(), 1, gradient_accumulation_steps=3)
    ends = [json.loads(path.read_bytes())["end"] for path in Path(RUN).glob("cursors/*/chain/*")]
    assert {end % 3 for end in ends} == {0}


@pytest.mark.parametrize("kind", ["table", "stream"])
def test_lightning_deals_the_loaders_that_it_reloads_on_resuming(kind):
    class Sized(Stream):
        def __len__(self):
            return len(self.rows)

    def fit(epochs, checkpoint):
        callback = test_lightning.GradientMailCallback(RUN, **OPTIONS)
        model = Noting(None)
        model.train_dataloader = {
            "table": lambda: DataLoader(ROWS, 2, num_workers=1),
            "stream": lambda: DataLoader(Sized(ROWS), 2),
        }[kind]
        reloading = {"limit_train_batches": 0.2, "reload_dataloaders_every_n_epochs": 1}
        trainer = L.Trainer(callbacks=[callback], max_epochs=epochs, **QUIET | reloading)
        trainer.fit(model, ckpt_path=checkpoint)
        trainer.save_checkpoint("last.ckpt")
        return model.read

    assert fit(1, None) + fit(3, "last.ckpt") == ALL[:12] * 3


def test_a_late_node_of_lightning_reloads_the_loader_of_the_runs_epoch():
    def fit(most):
        model = Noting(most)
        model.train_dataloader = lambda: DataLoader(ROWS[20 * model.current_epoch :][:20], 2)
        run = gm.DiLoCo.auto(sync_every=2, fragments=1, overlap_steps=0, sync_warmup=0)
        callbacks = [
            test_lightning.GradientMailCallback(RUN, total_samples="trainer", algorithm=run)
        ]
        options = QUIET | {"max_epochs": 3, "reload_dataloaders_every_n_epochs": 1}
        with suppress(ZeroDivisionError):
            L.Trainer(callbacks=callbacks, **options).fit(model)
        return model.read

    assert fit(44) + fit(None) == ALL


def test_lightning_deals_a_stream():
    lives = [lightning(Stream(ROWS), 2, max_steps=10) for _ in range(3)]
    assert lives == [ALL[:20], ALL[20:40], ALL[40:]]


class UsedUp(Stream):
    """Each of its batches can be read only once."""

    def __init__(self):
        super().__init__(iter(ROWS))


@pytest.mark.parametrize("options", [OPTIONS, {}], ids=["with a length", "without"])
def test_lightning_loses_no_batch_that_it_fetches_before_the_node_joins(options):
    assert lightning(UsedUp(), 2, options=options, max_steps=30) == ALL


def test_a_script_still_finds_its_stream_in_lightning_and_a_tuner_reads_it():
    class Tuned(Noting):
        lr = 0.01

        def on_train_start(self):
            found.append(self.trainer.train_dataloader.dataset)
            assert len(list(self.trainer.train_dataloader)) == 30  # as to count the classes

    found = []
    finder = L.pytorch.callbacks.LearningRateFinder(num_training_steps=3, update_attr=False)
    callbacks = [test_lightning.GradientMailCallback(RUN, **OPTIONS), finder]
    trainer = L.Trainer(callbacks=callbacks, max_steps=60, **QUIET)
    trainer.fit(model := Tuned(None), DataLoader(stream := Stream(ROWS), 2))
    assert found[-1] is stream
    start = 6 if L.__version__.startswith("2.4.") else 0  # 2.4 reads on after its tuner
    assert (model.read[:2], model.read[-60:]) == (ALL[:2], ALL[start:] + ALL[:start])
    assert "process_dataloader" not in vars(trainer.strategy)


def test_a_stream_with_a_state_resumes_in_lightning():
    stateful = pytest.importorskip("torchdata.stateful_dataloader")

    def fit(steps, checkpoint):
        callback = test_lightning.GradientMailCallback(RUN, **OPTIONS)
        trainer = L.Trainer(callbacks=[callback], max_steps=steps, **QUIET)
        trainer.fit(
            model := Noting(None), stateful.StatefulDataLoader(files(), 2), ckpt_path=checkpoint
        )
        trainer.save_checkpoint("last.ckpt")
        return model.read

    assert fit(10, None) == ALL[:20]
    assert fit(15, "last.ckpt")[0] >= 20


@pytest.mark.parametrize("cut", [lambda x: x.skip(30), lambda x: split_dataset_by_node(x, 0, 2)])
def test_a_split_of_a_stream_holds_in_every_epoch(cut):
    part = cut(files().shuffle(seed=1, buffer_size=20))
    rows = [example["row"] for example in part]
    assert life(RUN, DataLoader(part, 1), 3 * len(rows), every=30) == 3 * rows


def test_a_prepared_stream_is_dealt():
    AcceleratorState._reset_state(reset_partial_state=True)
    first, second = (Accelerator(cpu=True).prepare(DataLoader(files(), 2)) for _ in range(2))
    assert life(RUN, first, 12) + life(RUN, second, 18) == ALL


def test_accelerate_divides_the_dealt_examples_among_its_ranks(tmp_path):
    ours, theirs = on_ranks(2, rank_reads, tmp_path / RUN, "prepared", 9)
    assert sorted(ours + theirs + life(RUN, DataLoader(ALL, 3, True), 8)) == ALL


def test_the_repeats_of_grpo_stay_together():
    def loader():
        return DataLoader(ALL, 6, sampler=RepeatSampler(ALL, 2, 3, repeat_count=2, seed=0))

    read = life(RUN, loader(), 14) + life(RUN, loader(), 26)
    assert Counter(read) == dict.fromkeys(ALL, 4)
    for chunk in itertools.batched(read, 12):
        assert (chunk[:6], chunk[::2]) == (chunk[6:], chunk[1::2])


def test_nodes_share_the_prompts_of_grpo_whatever_their_accumulation():
    def loader(repeats):
        return DataLoader(ALL, 6, sampler=RepeatSampler(ALL, 2, 3, repeat_count=repeats, seed=0))

    lives = ((1, 27), (2, 10), (1, 8))  # the second node begins in the second pass
    read = [row for repeats, steps in lives for row in life(RUN, loader(repeats), steps, every=1)]
    assert sorted(Counter(read[120:]).values()) == [2] * 45 + [4] * 15


def test_examples_stay_grouped_by_length():
    def loader():
        return DataLoader(ALL, 3, sampler=LengthGroupedSampler(3, lengths=ALL))

    read = life(RUN, loader(), 7) + life(RUN, loader(), 13)
    assert sorted(read) == ALL
    groups = [group[1:] for group in itertools.batched(read, 15)]  # the sampler swaps two firsts
    assert all([*group] == sorted(group, reverse=True) for group in groups)


def test_groups_by_length_are_refused_at_another_batch_size():
    def loader(size):
        return DataLoader(ALL, size, sampler=LengthGroupedSampler(size, lengths=ALL))

    life(RUN, loader(2), 4)
    with pytest.raises(gm.RunConfigMismatch, match="group_by_length"):
        life(RUN, loader(4), 4)


@pytest.mark.parametrize("kind", TRAINERS_LOADERS)
@pytest.mark.parametrize("release", ["0.5.0", "0.6.0"])
def test_the_cursor_of_a_trainers_sampler_goes_on(release, kind, tmp_path):
    check_goes_on(GOLDEN / f"version-{release}" / "dealing", kind, tmp_path)


@pytest.mark.parametrize("kind", ["stream", "shuffle", "sampler"])
def test_a_restored_loader_goes_on_at_its_position(kind):
    stateful = pytest.importorskip("torchdata.stateful_dataloader")
    read = []
    saved = None
    for steps in (18, 12):
        sampler = stateful.sampler.StatefulDistributedSampler(ROWS, 1, 0)
        options = {"shuffle": {"shuffle": True}, "sampler": {"sampler": sampler}}.get(kind, {})
        loader = stateful.StatefulDataLoader(ROWS if options else files(), 2, **options)
        with node(RUN) as session:
            if saved:
                session.load_state_dict(saved[0])
                loader.load_state_dict(saved[1])
            read += train(session, session.batches(loader), steps)
            saved = session.state_dict(), loader.state_dict()
    assert sorted(read) == ALL


def test_the_recipe_for_a_large_corpus_reads_each_file_once():
    def train_step(rows):
        if len(read) == 20 and not left:
            left.append(names["session"].close())
            raise ZeroDivisionError
        names["optimizer"].step()
        read.extend(rows.tolist())

    page = (kit.ROOT / "docs/data.md").read_text("utf-8")
    read = []
    left = []
    recipe = re.search(r"## Sharding a large corpus.*?```python\n(.*?)```", page, re.DOTALL)[1]
    recipe = recipe.replace('"text"', '"row"')
    names = {"model": net(), "mailbox": RUN, "stream": files(), "train_step": train_step}
    names["optimizer"] = torch.optim.SGD(names["model"].parameters())
    with pytest.raises(ZeroDivisionError):
        exec(recipe, names)
    exec(recipe, names)
    assert sorted(read) == ALL
