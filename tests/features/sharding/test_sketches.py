"""Sketches tell other examples from the same ones, however those were computed, and show none."""

import uuid
from random import Random

import numpy as np
import pytest
import torch

from gradientmail.features.sharding.fingerprint import of_examples
from gradientmail.features.sharding.sketches import GROUP, unrelated_field

SIZE = 200


def draw(seed):
    return np.random.default_rng(seed)


def features(seed, width=16):
    return torch.from_numpy(draw(seed).normal(size=(SIZE, width))).float()


def labels(seed, classes=5):
    return draw([seed, 1]).integers(classes, size=SIZE).tolist()


def images(seed):
    """Each has a brightness and a gradient of its own."""
    parts = draw(seed).normal(size=(3, SIZE, 1, 1))
    ramp = np.linspace(-1, 1, 24)
    return parts[0] + parts[1] * ramp + parts[2] * ramp[:, None]


def cropped(seed, node):
    def crop(index, image):
        top, left, flip = draw([node, index]).integers([5, 5, 2])
        return image[top : top + 20, left : left + 20][:, :: 1 - 2 * flip]

    return [crop(*each) for each in enumerate(images(seed))]


def chats(seed, date):
    """Tokens, of which most are a system prompt with the date in it."""
    random = Random(seed)
    prompt = [*range(100, 130), *date, *range(130, 200)]
    rows = (prompt + random.choices(range(5000), k=random.randint(3, 30)) for _ in range(SIZE))
    return [{"input_ids": row, "labels": row, "attention_mask": [1] * len(row)} for row in rows]


def texts(seed, date):
    random = Random(seed)
    return [f"Today is {date}. What is {random.randrange(999)} squared?" for _ in range(SIZE)]


def by_class(seed):
    """Sorted by their class, which explains most of their values."""
    classes = torch.arange(SIZE) // 50
    return rows(features(seed) + 5 * features(0)[classes], classes)


def rows(*columns):
    return list(zip(*columns, strict=True))


def identifiers(seed):
    random = Random(seed)
    return [str(uuid.UUID(int=random.getrandbits(128))) for _ in range(SIZE)]


def one_hot(classes):
    return np.eye(5)[classes]


SAME = {
    "dated tokens": lambda s: (chats(s, [7, 8]), chats(s, [9, 10, 11])),
    "dated text": lambda s: (texts(s, "9 May"), texts(s, "10 June")),
    "bfloat16": lambda s: (
        rows(features(s), features(s + 1, 1)),
        rows(features(s).bfloat16(), features(s + 1, 1).bfloat16()),
    ),
    "cached features": lambda s: (features(s, 768), features(s, 768) + features(s + 1, 768) / 50),
    "seeded noise": lambda s: [
        rows(features(s) + 0.3 * features(s + node), labels(s)) for node in (1, 2)
    ],
    "seeded crops": lambda s: [rows(cropped(s, node), labels(s)) for node in (1, 2)],
    "uuid": lambda s: [rows(features(s), identifiers(s + node)) for node in (1, 2)],
    "uuid and label": lambda s: [rows(labels(s), identifiers(s + node)) for node in (1, 2)],
    "nan": lambda s: [features(s).log() for _ in range(2)],
}
OTHER = {
    "features": lambda s: (features(s), features(s + 1)),
    "order": lambda s: (features(s), features(s).roll(7, 0)),
    "images": lambda s: (images(s), images(s + 1)),
    "tokens": lambda s: (chats(s, [7]), chats(s + 1, [7])),
    "text": lambda s: (texts(s, "9 May"), texts(s + 1, "9 May")),
    "sorted by class": lambda s: (by_class(s + 1), by_class(s + 2)),
    "identifiers": lambda s: (identifiers(s), identifiers(s + 1)),
    "labels": lambda s: [rows(features(s), (np.array(labels(s)) + n) % 5) for n in (0, 1)],
    "flipped labels": lambda s: [rows(features(s), (np.arange(SIZE) + n) % 2) for n in (0, 1)],
    "names of classes": lambda s: [
        rows(features(s), [names[label] for label in labels(s, 3)]) for names in ("abc", "cab")
    ],
    "one-hot labels": lambda s: [rows(features(s), one_hot(labels(s + n))) for n in (0, 1)],
    "targets": lambda s: [rows(features(s), features(s + n, 1)) for n in (1, 2)],
}


def differ(pair):
    return unrelated_field(*(of_examples(data).sketches for data in pair)) is not None


@pytest.mark.parametrize("kind", SAME)
def test_the_same_examples_are_related(kind, sized):
    assert [seed for seed in range(sized(2, 100)) if differ(SAME[kind](seed))] == []


@pytest.mark.parametrize("kind", OTHER)
def test_other_examples_and_other_labels_are_not(kind, sized):
    missed = [seed for seed in range(sized(2, 100)) if not differ(OTHER[kind](seed))]
    assert len(missed) <= sized(0, 3), missed


def test_neighboring_folds_differ_although_most_of_their_examples_are_the_same():
    def folds(seed):
        return [np.delete(features(seed).numpy(), range(at, at + 40), 0) for at in (0, 40)]

    assert sum(differ(folds(seed)) for seed in range(10)) >= 9


def test_no_cell_of_a_table_can_be_traced_to_its_row():
    """Each row can exchange any cell with the other members of its group, unnoticed."""
    random = Random(0)
    table = [
        {"age": age, "weight": random.uniform(50, 90), "town": f"town-{age}"} for age in range(24)
    ]
    stored = of_examples(table)
    assert len(stored.sketches) == 3

    def swapped(field, first, second):
        copy = [dict(row) for row in table]
        copy[first][field], copy[second][field] = table[second][field], table[first][field]
        return copy

    for field in table[0]:
        for first in (0, 11):
            alike = sum(of_examples(swapped(field, first, row)) == stored for row in range(24))
            assert alike >= GROUP


def test_a_few_examples_are_not_sketched():
    assert of_examples([{"age": age, "scores": [age, 2 * age]} for age in range(7)]).sketches == ()
