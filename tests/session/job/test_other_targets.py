"""Other targets or inputs at the same indices are another job. Augmentation and masking are not."""

import uuid
from dataclasses import replace
from random import Random

import numpy as np
import pytest
import torch
from tests.features.sharding.test_sketches import (
    SAME,
    SIZE,
    chats,
    cropped,
    draw,
    features,
    images,
    rows,
)
from torch.utils.data import DataLoader, TensorDataset

import gradientmail as gm
from gradientmail.features.admission.data_differences import data_differences
from gradientmail.features.admission.jobs import Job
from gradientmail.features.sharding.fingerprint import of_examples


class Transformed(list):
    """Changes each example whenever it is read."""

    def __init__(self, examples, transform):
        super().__init__(examples)
        self.transform = transform

    def __getitem__(self, index):
        return self.transform(*super().__getitem__(index))


def jitter(inputs, *others):
    return inputs * (0.5 + torch.rand(1)), *others


def multi_hot(seed):
    return (features(seed, 6) > 0.5).float()


def sentences(seed):
    random = Random(seed)
    return [" ".join(f"w{random.randrange(999)}" for _ in range(9)) for _ in range(SIZE)]


def tokens(seed):
    random = Random(seed)
    return [random.choices(range(5, 5000), k=random.randint(20, 60)) for _ in range(SIZE)]


def masked(seed, node):
    """As for a masked language model, but only once, when the data set is built."""
    for index, row in enumerate(tokens(seed)):
        is_hidden = draw([seed, node, index]).random(len(row)) < 0.15
        yield np.where(is_hidden, 4, row), np.where(is_hidden, row, -100), [1] * len(row)


def noised(seed, node):
    noise = features(seed + node)
    return rows(features(seed) + 0.3 * noise, noise, features(seed))


def with_negatives(seed, node):
    """Each node has its candidates in another order, as from a ``set``."""
    shifts = [node, 3 - node]
    inputs = features(seed)
    return Transformed(
        rows(inputs, range(SIZE)),
        lambda x, row: (x, inputs[row - shifts[torch.randint(2, ())]]),
    )


def beside(make):
    return lambda s: [rows(features(s), make(s + node)) for node in (1, 2)]


ACCEPTED = SAME | {
    "masked once": lambda s: [list(masked(s, node)) for node in (1, 2)],
    "noised once": lambda s: [noised(s, node) for node in (1, 2)],
    "cropped once": lambda s: [
        rows(cropped(s, node), [1.0 * (each > 0) for each in cropped(s, node)], features(s))
        for node in (1, 2)
    ],
    "partly noised": lambda s: [
        rows(features(s) + features(s + node) * (torch.arange(SIZE) > 99)[:, None], features(s))
        for node in (1, 2)
    ],
    "boolean masks": beside(lambda s: features(s) > 0),
    "random keys": beside(lambda s: draw(s).integers(2**32, size=(SIZE, 2))),
    "file names": beside(lambda _: [f"/tmp/{uuid.uuid4()}.wav" for _ in range(SIZE)]),
    "times": beside(lambda s: [f"2027-01-10 02:50:{x:09.6f}" for x in draw(s).random(SIZE)]),
    "random negatives": lambda s: [with_negatives(s, node) for node in (1, 2)],
    "other draws of a gain": lambda s: [
        Transformed(rows(features(s), features(s + 1)), transform)
        for transform in (jitter, lambda x, y: jitter(5 * x, y))
    ],
}
REFUSED = {
    "vectors": beside(lambda s: features(s, 3)),
    "multi-hot": beside(multi_hot),
    "order of the labels": lambda s: [
        rows(features(s), multi_hot(s + 1).roll(n, 1)) for n in (0, 1)
    ],
    "inputs": lambda s: [rows(features(s + n), features(s, 3)) for n in (1, 2)],
    "segmentation": beside(lambda s: (images(s) > 0).astype(int)),
    "completions": lambda s: [rows(sentences(s), sentences(s + n)) for n in (1, 2)],
    "translations": lambda s: [rows(tokens(s), tokens(s + n)) for n in (1, 2)],
    "beside a date": lambda s: [
        [chat | {"scores": x} for chat, x in zip(chats(s, [7]), features(s + n), strict=True)]
        for n in (1, 2)
    ],
    "beside augmentation": lambda s: [
        Transformed(rows(features(s), multi_hot(s + n)), jitter) for n in (1, 2)
    ],
    "scale of inputs": lambda s: [features(s), features(s) / 4.1],
    "scale of augmented inputs": lambda s: [
        Transformed(rows(features(s) / factor), jitter) for factor in (1, 255)
    ],
    "scale of a target": lambda s: [rows(features(s), n * features(s + 1, 1)) for n in (1, 1000)],
}


def differences(first, second):
    return list(data_differences(Job(data={"": first}), Job(data={"": second})))


@pytest.mark.parametrize("kind", ACCEPTED)
def test_what_differs_between_the_nodes_of_one_job_is_accepted(kind, sized):
    seeds = range(sized(2, 100))
    assert [seed for seed in seeds if differences(*map(of_examples, ACCEPTED[kind](seed)))] == []


@pytest.mark.parametrize("kind", REFUSED)
def test_one_other_field_is_refused(kind, sized):
    seeds = range(sized(2, 100))
    missed = [seed for seed in seeds if not differences(*map(of_examples, REFUSED[kind](seed)))]
    assert len(missed) <= sized(0, 5), missed


def test_a_scale_is_stored_only_as_a_power_of_two():
    def scales(factor):
        return {sketch.scale for sketch in of_examples(factor * features(0, 1)).sketches}

    assert scales(1) == scales(1.2) == {0}


def train(inputs, targets, *, until=None, **options):
    """Return the epochs that the node has begun."""
    model = torch.nn.Linear(16, 3)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-6)
    algorithm = gm.DiLoCo.auto(sync_every=2, fragments=1)
    options |= {"algorithm": algorithm, "poll_interval": 0.01, "learner_id": "a"}
    epochs = []
    with gm.Session(model, "run", optimizer=optimizer, **options) as session:
        loader = session.shard(DataLoader(TensorDataset(inputs, targets), 50, shuffle=True))
        for epoch in session.epochs(2):
            if epoch == until:
                break
            epochs.append(epoch)
            for x, y in loader:
                optimizer.zero_grad()
                torch.nn.functional.mse_loss(model(x), y).backward()
                optimizer.step()
    return epochs


PIXELS = torch.randint(256, (SIZE, 16), generator=torch.Generator().manual_seed(0)).float()


@pytest.mark.parametrize(
    ("inputs", "targets", "message"),
    [
        (PIXELS, features(2, 3), "field '1'"),
        (PIXELS / 255, features(1, 3), r"field '0'.*about 0\.25.*about 64"),
    ],
    ids=["targets", "pixels"],
)
def test_a_restart_is_refused_until_it_states_the_change(
    inputs, targets, message, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    train(PIXELS, features(1, 3), until=1)
    with pytest.raises(gm.RunConfigMismatch, match=message):
        train(inputs, targets)
    assert train(inputs, targets, changes=["data"]) == [1]


def test_a_data_set_may_augment_by_its_epoch():
    class ByEpoch(list):
        def set_epoch(self, epoch):
            self[:] = rows(features(0), features(1 + epoch) * 4**epoch)

    first, later = ByEpoch(), ByEpoch()
    first.set_epoch(0)
    later.set_epoch(3)
    assert differences(of_examples(later), of_examples(first)) == []


def test_a_description_of_an_earlier_release_refuses_no_more_than_it_did():
    for kind in ("vectors", "scale of inputs"):
        ours, theirs = map(of_examples, REFUSED[kind](0))
        earlier = tuple(replace(each, is_fixed=False, scale=None) for each in theirs.sketches)
        assert differences(ours, replace(theirs, sketches=earlier)) == []
