"""Nodes that read the same batches are told so, and no others."""

import asyncio
import math
from itertools import combinations
from random import Random

import gradientmail as gm
from gradientmail.events import SameBatches
from gradientmail.features.diagnostics.fields import FIRST_LOSSES, Start
from gradientmail.features.diagnostics.keys import start_key
from gradientmail.features.diagnostics.same_batches import (
    FEW_LOSSES,
    SLOTS,
    are_alike,
    compare,
    histogram,
)
from gradientmail.node.records import ExtendedExchange


def start(curve, noise, seed):
    draw = Random(seed)
    return Start("a", losses=tuple(curve(n) + draw.gauss(0, noise) for n in range(FIRST_LOSSES)))


def test_a_common_curve_is_no_sign_of_common_batches():
    curves = lambda n: 5 * 0.9**n, lambda n: n % 2, lambda n: n % 10, math.sin, lambda n: 1.0
    for curve in curves:
        for noise in (0, 0.01, 1):
            starts = [start(curve, noise, seed) for seed in range(5)]
            assert not any(are_alike(*pair) for pair in combinations(starts, 2))
    assert are_alike(start(curves[0], 0.1, 0), start(curves[-1], 0.3, 0))


def test_nor_is_it_in_a_short_job():
    def short(*arguments):
        return Start("a", losses=start(*arguments).losses[:FEW_LOSSES])

    curves = lambda n: 5 * 0.9**n, lambda n: n % 2, lambda n: n % 10, math.sin, lambda n: 1.0
    for curve in curves:
        for noise in (0, 0.01, 1):
            starts = [short(curve, noise, seed) for seed in range(12)]
            assert not any(are_alike(*pair) for pair in combinations(starts, 2))
    assert are_alike(short(curves[0], 0.3, 0), short(curves[-1], 0.3, 0))


def test_the_mailbox_keeps_few_starts_and_a_damaged_one_is_passed_over():
    async def main():
        exchange = ExtendedExchange(store := gm.MemoryMailbox())
        await store.put_if_absent(start_key(0), b"{")
        for n in (*range(2 * SLOTS), 3):
            assert await compare(exchange, Start(f"n{n}", str(n))) is None
        assert len(await store.list("")) == SLOTS
        assert await compare(exchange, Start("z", "3")) == SameBatches(learner="z", other="n3")

    asyncio.run(main())


def test_a_histogram_shows_common_examples_but_not_whether_it_holds_a_given_one():
    def start_of(first):
        return Start("a", examples=histogram(range(first, first + 2048)))

    assert are_alike(start_of(0), start_of(1500))
    assert not any(are_alike(start_of(0), start_of(2048 * n)) for n in range(1, 30))
    counts = start_of(0).examples
    assert counts.count(0) < len(counts) / 5  # so most absent examples seem to be present too
