"""The end of a run is found although its old records were deleted, or its newest damaged."""

import asyncio

import pytest
from tests.verification.long_runs import long_run

from gradientmail.errors import ProtocolError
from gradientmail.exchange import layout
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.operations.report import read_report
from gradientmail.operations.status import newest_round, read_status
from gradientmail.operations.stop import stop
from gradientmail.run import read_run
from gradientmail.verification.reading import FrozenMailbox, reading_exchange


@pytest.fixture(scope="module")
def objects():
    return {key: data for key, data in long_run(80).items() if not key.startswith(layout.CLAIMS)}


@pytest.mark.parametrize("gone", [range(5), range(1, 70)], ids=["first", "middle"])
@pytest.mark.parametrize("claimed", [None, 2, -1], ids=["no claim", "stale", "just committed"])
def test_status_stop_and_report_find_the_newest_round(objects, gone, claimed):
    rounds = sorted(r for key in objects if (r := layout.parse_round_key(key)) is not None)

    async def main():
        box = MemoryMailbox()
        for key, data in objects.items():
            await box.put_if_absent(key, data)
        await box.delete(map(layout.round_key, gone))
        exchange = reading_exchange(box)
        if claimed is not None:
            await exchange.claim(rounds[claimed], 1, "a")
        run = read_run(await exchange.manifest())
        assert (await read_status(exchange, 0.0)).round == rounds[-1]
        with pytest.raises(ValueError, match=f"round {rounds[-1]} is committed already"):
            await stop(exchange, run, at_round=rounds[-1])
        assert f"{len(gone)} records missing" in await read_report(exchange, run, "", max)

    asyncio.run(main())


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("claimed", [None, -4, -1], ids=["no claim", "stale", "just committed"])
def test_damaged_newest_records_are_reported(objects, claimed, count):
    rounds = sorted(r for key in objects if (r := layout.parse_round_key(key)) is not None)
    damaged = objects | {layout.round_key(number): b"{" for number in rounds[-count:]}
    if claimed is not None:
        damaged[layout.claim_key(rounds[claimed], 1)] = b"{}"

    async def main():
        exchange = reading_exchange(FrozenMailbox(damaged))
        run = read_run(await exchange.manifest())
        assert (await read_status(exchange, 0.0)).damaged == tuple(rounds[-count:])
        with pytest.raises(ProtocolError, match=layout.round_key(rounds[-1])):
            await stop(exchange, run)
        assert "missing or damaged: run" in await read_report(exchange, run, "", max)

    asyncio.run(main())


def test_many_damaged_newest_records_are_not_read_one_by_one(objects):
    read = []

    class Counted(FrozenMailbox):
        async def get(self, key, /):
            read.append(key)
            return await super().get(key)

    damaged = objects | {layout.round_key(number): b"" for number in range(50, 1050)}
    assert asyncio.run(newest_round(reading_exchange(Counted(damaged)), 2)) == 1049
    assert len(read) < 120


@pytest.mark.parametrize(("gap", "is_stray"), [(1, False), (100, False), (101, True)])
def test_a_damaged_record_after_a_gap_is_reported_unless_it_is_a_stray(objects, gap, is_stray):
    last = max(r for key in objects if (r := layout.parse_round_key(key)) is not None)
    number = last + gap + 1
    box = FrozenMailbox(objects | {layout.round_key(number): b""})
    status = asyncio.run(read_status(reading_exchange(box), 0.0))
    expected = (last, ()) if is_stray else (number, (number - 1, number))
    assert (status.round, status.damaged[-2:]) == expected
