"""A program that reads loaders through ``session.batches``. It uses the public interface alone."""

import itertools
import json
import shutil
import tempfile
from pathlib import Path

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import gradientmail as gm

ROWS = list(range(60))


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ROWS)


class Augmented:
    def __len__(self):
        return len(ROWS)

    def __getitem__(self, row):
        return -row, torch.rand(3)


def by_length():
    from transformers.trainer_pt_utils import LengthGroupedSampler

    return DataLoader(ROWS, 3, sampler=LengthGroupedSampler(3, lengths=ROWS))


def repeated():
    from trl.trainer.grpo_trainer import RepeatSampler

    return DataLoader(ROWS[6:], 6, sampler=RepeatSampler(ROWS[6:], 2, 3, repeat_count=2, seed=0))


LOADERS = {
    "shuffled": lambda: DataLoader(ROWS, 3, shuffle=True),
    "unshuffled": lambda: DataLoader(ROWS, 3),
    "augmented": lambda: DataLoader(Augmented(), 3, shuffle=True),
    "shard": lambda: DataLoader(ROWS, 3, sampler=DistributedSampler(ROWS, 2, 1, shuffle=False)),
    "list": lambda: torch.tensor(ROWS).split(3),
    "stream": lambda: DataLoader(Stream(), 3),
    "generator": lambda: iter(torch.tensor(ROWS).split(3)),
    "named": lambda: DataLoader(ROWS, 3, shuffle=True),
}
TRAINERS_LOADERS = {"by length": by_length, "repeated": repeated}


def read(folder, kind, steps=6):
    """The batches that one life of a node reads."""
    loader = (LOADERS | TRAINERS_LOADERS)[kind]()
    run = gm.DiLoCo(6, 1, overlap_steps=0, sync_warmup=0, flush_on_close=True)
    found = []
    with gm.Session(torch.nn.Linear(1, 1), folder, algorithm=run, poll_interval=0.02) as session:
        batches = session.batches(loader, deal="name" if kind == "named" else True)
        for batch in itertools.islice(batches, steps):
            found.append((batch[0] if kind == "augmented" else batch).tolist())
            session.step(samples=1)
    return found


def cursors(folder):
    return {path.parent.name for path in Path(folder).glob("cursors/*/chain")}


def own_run(folder, kind):
    return folder / kind.replace(" ", "-") / "run"


def record_dealing(folder):
    """For each loader, write a run that has begun it, with its cursor and its next batches."""
    recorded = {}
    for kind in LOADERS | TRAINERS_LOADERS:
        run = own_run(folder, kind)
        read(run, kind)
        [cursor] = cursors(run)
        with tempfile.TemporaryDirectory() as copy:
            shutil.copytree(run, copy, dirs_exist_ok=True)
            recorded[kind] = {"cursor": cursor, "next": read(copy, kind, 12)}
    (folder / "next.json").write_text(json.dumps(recorded) + "\n")


def check_goes_on(recorded, kind, tmp_path):
    shared = recorded / "run"  # up to 0.10.0, one run could begin all loaders
    run = shutil.copytree(shared if shared.exists() else own_run(recorded, kind), tmp_path / "copy")
    expected = json.loads((recorded / "next.json").read_text("utf-8"))[kind]["next"]
    assert read(run, kind) + read(run, kind) == expected
