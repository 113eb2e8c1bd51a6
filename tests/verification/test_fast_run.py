"""Verification does not follow a live run round by round, which might never end."""

import asyncio

import numpy as np

import gradientmail as gm
from gradientmail.exchange import layout
from gradientmail.operations.report import read_report
from gradientmail.run import read_run
from gradientmail.verification import verify
from gradientmail.verification.reading import reading_exchange


class Overtaken(gm.MemoryMailbox):
    """Its run makes many rounds just when the first payload is read."""

    train = None
    records = 0

    async def get(self, key):
        if self.train and layout.parse_blob_key(key):
            train, self.train = self.train, None
            await asyncio.to_thread(train)
            self.records = 0
        self.records += layout.parse_round_key(key) is not None
        return await super().get(key)


def test_a_hundred_new_rounds_take_few_reads():
    box, model = Overtaken(), {"w": np.ones(2, "f")}

    def train(rounds=100):
        options = {"algorithm": gm.DiLoCo(1, overlap_steps=0), "poll_interval": 0.005}
        with gm.Session(model, box, **options) as session:
            for _ in range(rounds):
                model["w"] *= 0.9
                session.step(samples=1)

    train(2)
    box.train = train
    assert asyncio.run(verify(box)).holds
    assert 0 < box.records < 30


def test_records_that_a_slow_listing_has_missed_are_not_missing():
    class Unordered(gm.MemoryMailbox):
        unlisted = ()

        async def list(self, *arguments, **options):
            keys = await super().list(*arguments, **options)
            return [key for key in keys if layout.parse_round_key(key) not in self.unlisted]

    box, model = Unordered(), {"w": np.ones(2, "f")}
    options = {"algorithm": gm.DiLoCo(1, overlap_steps=0), "poll_interval": 0.005}
    with gm.Session(model, box, **options) as session:
        for _ in range(10):
            model["w"] *= 0.9
            session.step(samples=1)
    asyncio.run(box.delete([layout.round_key(2)]))
    box.unlisted = (5, 7, 8)
    assert [one.key for one in asyncio.run(verify(box)).violations] == [layout.round_key(2)]
    exchange, warnings = reading_exchange(box), []
    run = read_run(asyncio.run(exchange.manifest()))
    asyncio.run(read_report(exchange, run, "", lambda *_: None, warnings.append))
    assert warnings == ["1 record missing or damaged: run gradientmail verify"]
