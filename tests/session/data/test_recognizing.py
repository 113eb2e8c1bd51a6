"""Which data counts as the same, and what nodes and ``status`` say about data that differs."""

import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from tests.session.data.test_loaders import ALL, Stream, life
from tests.session.models import Events
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.events import DataDiffers
from gradientmail.exchange import layout
from gradientmail.session.data.probe import probe, stable_fields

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


def second_node(store, first, second, deals=(True, True)):
    """The first batch of a node that comes after another has read two, and its warnings."""
    life(store, DataLoader(first, 2), 2, deals[0], learner_id="a")
    events = Events()
    read = life(store, DataLoader(second, 2), 1, deals[1], learner_id="b", callbacks=[events])
    return read, [(event.kind, *event.fields) for event in events.of(DataDiffers)]


@pytest.mark.parametrize(
    ("first", "second", "read", "told"),
    [
        (table(), table(folder="/mnt/other disk"), [4, 5], []),
        (table(), table(labels=(2, 0, 1)), [4, 5], [("fields", "label")]),
        (table(), table(range(60, 120)), [60, 61], [("examples",)]),
        (table(), table(range(60, 99)), [60, 61], [("length",)]),
        (Noisy(ALL), Noisy(range(60, 120)), [60, 61], [("examples",)]),
        (Stream(table()), Stream(table(labels=(2, 0, 1))), [4, 5], [("fields", "label")]),
        (Stream(table()), Stream(table(range(60, 120))), [60, 61], [("stream",)]),
    ],
    ids=["paths", "labels", "split", "length", "noise", "labels of a stream", "another stream"],
)
@pytest.mark.one_case
def test_a_node_and_status_say_what_differs(first, second, read, told, tmp_path, capsys):
    assert second_node(tmp_path, first, second) == (read, told)
    main(["status", str(tmp_path)])
    assert capsys.readouterr().out.count("the data that a has read") == len(told)


@pytest.mark.parametrize(
    ("deals", "expected"), [("xx", ([64, 65], [("examples",)])), ("xy", ([60, 61], []))]
)
def test_one_name_hides_no_other_split_and_two_names_declare_shards(deals, expected):
    assert second_node(gm.MemoryMailbox(), table(), table(range(60, 120)), deals) == expected


def test_shards_of_plain_objects_are_told_apart():
    def shard(rows):
        graphs = Stream([SimpleNamespace(row=row, nodes=INPUTS[row]) for row in rows])
        return DataLoader(graphs, 1, collate_fn=lambda batch: torch.tensor([batch[0].row]))

    store = gm.MemoryMailbox()
    assert [life(store, shard(rows), 1) for rows in (ALL, ALL, ALL[30:])] == [[0], [1], [30]]


def test_a_stream_that_differs_only_in_its_floats_is_shared_with_a_warning():
    streams = (Stream([{"row": row, "x": torch.rand(8)} for row in ALL]) for _ in range(2))
    assert second_node(gm.MemoryMailbox(), *streams) == ([4, 5], [("floats", "x")])


def masking(rows):
    return {"row": torch.tensor(rows), "tokens": torch.randint(10**6, (len(rows), 99))}


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("workers", [0, 1, 2])
@pytest.mark.one_case
def test_a_stream_is_shared_whatever_its_collator_draws(workers):
    def read(rows):
        loader = DataLoader(Stream(rows), 4, collate_fn=masking, num_workers=workers)
        return life(store, loader, 2, callbacks=[events])

    store = gm.MemoryMailbox()
    events = Events()
    assert set(read(ALL)).isdisjoint(read(ALL))
    assert not events.of(DataDiffers)
    assert read(ALL[::-1])[0] == 59


def test_a_fork_still_recognizes_the_data(tmp_path):
    life(tmp_path / "old", DataLoader(table(), 2), 2)
    assert main(["fork", str(tmp_path / "old"), str(tmp_path / "new")]) == 0
    assert life(tmp_path / "new", DataLoader(table(folder="there"), 2), 1) == [4, 5]


def test_a_damaged_entry_is_passed_over(tmp_path):
    life(tmp_path, DataLoader(table(), 2), 2)
    (tmp_path / layout.catalog_key(0)).unlink()
    (tmp_path / layout.catalog_key(0)).write_text("{")
    assert life(tmp_path, DataLoader(table(), 2), 1) == [4, 5]


def test_an_example_that_cannot_be_probed_stops_nothing():
    class Broken(list):
        def __getitem__(self, index):
            return index // (index < 30)

    assert second_node(gm.MemoryMailbox(), Broken(ALL), Broken(ALL)) == ([4, 5], [])


def test_probing_changes_no_generator():
    class Drawing:
        def __init__(self):
            self.own = np.random.default_rng(5)
            random.seed(5)
            torch.manual_seed(5)

        def __getitem__(self, index):
            return self.own.random(), random.random(), torch.rand(1).item()

    expected = Drawing()[0]
    assert len(probe(data := Drawing(), range(5), stable_fields)) == 3
    assert data[0] == expected
