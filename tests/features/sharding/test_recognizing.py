"""Which data counts as the same, and what becomes of data that differs."""

import random
import uuid
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from tests.features.sharding.test_loaders import ALL, Stream, life, node, train
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.features.sharding.keys import catalog_key
from gradientmail.features.sharding.probe import probe, stable_sketches

INPUTS = torch.randn(120, 8, generator=torch.Generator().manual_seed(0))


def table(rows=ALL, labels=(0, 1, 2), folder="here"):
    return [
        {"row": row, "x": INPUTS[row], "label": labels[row % 3], "path": f"{folder}/{row}.png"}
        for row in rows
    ]


class Noisy(list):
    """Its largest fields tell nothing about it."""

    def __getitem__(self, index):
        return {
            "row": super().__getitem__(index),
            "noise": torch.rand(99),
            "places": torch.arange(99),
        }


def computed(day, dtype):
    """It has a dated prompt, rounded inputs, a seeded augmentation and a UUID."""
    return [
        {
            "row": row,
            "prompt": f"Today is {9 + day} May. What is {row} squared?",
            "x": INPUTS[row].to(dtype),
            "view": INPUTS[row] + np.random.default_rng([day, row]).normal(0, 0.2),
            "id": str(uuid.uuid4()),
        }
        for row in ALL
    ]


def second_node(store, first, second, deals=(True, True)):
    """The first batch of a node that comes after another has read two."""
    life(store, DataLoader(first, 2), 2, deals[0], learner_id="a")
    return life(store, DataLoader(second, 2), 1, deals[1], learner_id="b")


@pytest.mark.parametrize(
    ("first", "second", "message"),
    [
        (table(), table(labels=(2, 0, 1)), "field 'label'"),
        (table(), table(range(60, 120)), "of the examples"),
        (table(), table(range(60, 99)), "39 examples here, and 60"),
        (Noisy(ALL), Noisy(range(60, 120)), "field 'row'"),
    ],
    ids=["labels", "split", "length", "noise"],
)
def test_other_data_is_refused(first, second, message):
    with pytest.raises(gm.RunConfigMismatch, match=message):
        second_node(gm.MemoryMailbox(), first, second)


@pytest.mark.parametrize(
    ("first", "second", "read", "is_told"),
    [
        (table(), table(folder="/mnt/other disk"), [4, 5], False),
        (Noisy(ALL), Noisy(ALL), [4, 5], False),
        (computed(0, torch.float32), computed(1, torch.bfloat16), [4, 5], False),
        (Stream(table()), Stream(table(range(60, 120))), [60, 61], True),
    ],
    ids=["paths", "noise", "computed values", "another stream"],
)
def test_what_may_differ_in_a_correct_job_is_not_refused(first, second, read, is_told, caplog):
    assert second_node(gm.MemoryMailbox(), first, second) == read
    assert caplog.text.count("that a has read") == is_told


def test_a_job_that_moves_on_to_other_data_may_restart_there():
    with node(store := gm.MemoryMailbox()) as session:
        for rows in (ALL, range(60, 120)):
            train(session, session.batches(DataLoader(table(rows), 2)), 2)
    assert life(store, DataLoader(table(range(60, 120)), 2), 1) == [64, 65]


@pytest.mark.parametrize(("deals", "expected"), [("xx", [64, 65]), ("xy", [60, 61])])
def test_one_name_shares_the_data_and_two_names_declare_shards(deals, expected):
    assert second_node(gm.MemoryMailbox(), table(), table(range(60, 120)), deals) == expected


def test_shards_of_plain_objects_are_told_apart():
    def shard(rows):
        graphs = Stream([SimpleNamespace(row=row, nodes=INPUTS[row]) for row in rows])
        return DataLoader(graphs, 1, collate_fn=lambda batch: torch.tensor([batch[0].row]))

    store = gm.MemoryMailbox()
    assert [life(store, shard(rows), 1) for rows in (ALL, ALL, ALL[30:])] == [[0], [1], [30]]


def test_a_stream_that_differs_only_in_its_floats_is_shared():
    streams = (Stream([{"row": row, "x": torch.rand(8)} for row in ALL]) for _ in range(2))
    assert second_node(gm.MemoryMailbox(), *streams) == [4, 5]


def masking(rows):
    return {"row": torch.tensor(rows), "tokens": torch.randint(10**6, (len(rows), 99))}


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("workers", [0, 1, 2])
@pytest.mark.one_case
def test_a_stream_is_shared_whatever_its_collator_draws(workers):
    def read(rows):
        loader = DataLoader(Stream(rows), 4, collate_fn=masking, num_workers=workers)
        return life(store, loader, 2)

    store = gm.MemoryMailbox()
    assert set(read(ALL)).isdisjoint(read(ALL))
    assert read(ALL[::-1])[0] == 59


def test_a_fork_still_recognizes_the_data(tmp_path):
    life(tmp_path / "old", DataLoader(table(), 2), 2)
    assert main(["fork", str(tmp_path / "old"), str(tmp_path / "new")]) == 0
    assert life(tmp_path / "new", DataLoader(table(folder="there"), 2), 1) == [4, 5]


def test_a_damaged_entry_is_passed_over(tmp_path):
    life(tmp_path, DataLoader(table(), 2), 2)
    (tmp_path / catalog_key(0)).unlink()
    (tmp_path / catalog_key(0)).write_text("{")
    assert life(tmp_path, DataLoader(table(), 2), 1) == [4, 5]


def test_an_example_that_cannot_be_probed_stops_nothing():
    class Broken(list):
        def __getitem__(self, index):
            return index // (index < 30)

    assert second_node(gm.MemoryMailbox(), Broken(ALL), Broken(ALL)) == [4, 5]


def test_probing_changes_no_generator():
    class Drawing:
        def __init__(self):
            self.own = np.random.default_rng(5)
            random.seed(5)
            torch.manual_seed(5)

        def __getitem__(self, index):
            return self.own.random(), random.random(), torch.rand(1).item()

    expected = Drawing()[0]
    assert probe(data := Drawing(), range(16), stable_sketches) == ()  # all three are constant
    assert data[0] == expected
