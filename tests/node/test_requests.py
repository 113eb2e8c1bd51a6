"""What a node asks of the store: counted in worlds under virtual time, and what it would cost.

The published version made 34–40 requests a round a node at poll 0.5 s and rounds of 2 s: 28 of them
LISTs, 5 PUTs. A quarter of what those cost is the most that a round may cost here, also where it
takes a minute. ``benchmarks/trials.md`` has the figures.
"""

import asyncio
import json
from collections import Counter
from collections.abc import Buffer
from random import Random
from typing import Any, override

import pytest
from tests.core.syncer.worlds import Archive, World, happened, train_until
from tests.simulator.faults import CountingMailbox
from tests.simulator.store import Connection
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import SimulatedNode

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.commands.runs.bill import PlannedRun, requests_of
from gradientmail.events import Event, RoundSeen, SnapshotPublished
from gradientmail.mailbox.wrapped import Operation

POLL = 0.5
MICRODOLLARS = {"list": 5.0, "put_if_absent": 5.0, "get": 0.4, "delete": 0.0}
QUARTER = (28 * 5.0 + 5 * 5.0 + 4 * 0.4) / 4
LINK = Connection(latency_seconds=0.02, jitter_seconds=0.01)
AS_USUAL = {"poll": POLL, "lease_every": 60.0, "lease_timeout": 120.0, "connection": LINK}


def counted(node: SimulatedNode) -> Counter[Operation]:
    """What the node has asked since the last time, which starts the next count."""
    assert isinstance(node.mailbox, CountingMailbox)
    calls = node.mailbox.calls
    node.mailbox.calls = Counter()
    return calls


def cost(calls: Counter[Operation]) -> float:
    """Millionths of a dollar."""
    return sum(MICRODOLLARS[operation] * count for operation, count in calls.items())


async def all_at_once(nodes: list[SimulatedNode], steps: int) -> None:
    await asyncio.gather(*(node.train(steps) for node in nodes))


@pytest.mark.parametrize(
    ("nodes", "round_seconds", "steps"), [(2, 2.0, 80), (2, 60.0, 80), (8, 60.0, 40)]
)
@pytest.mark.one_case
def test_a_round_takes_few_requests_per_node(nodes: int, round_seconds: float, steps: int) -> None:
    world = World(DiLoCo(sync_every=20, fragments=4, quorum_size=nodes))

    async def main() -> tuple[int, Counter[Operation]]:
        team = [
            world.node(f"n{i}", step_seconds=round_seconds / 5, wrap=CountingMailbox, **AS_USUAL)
            for i in range(nodes)
        ]
        for node in team:
            await node.join()
        await all_at_once(team, 50)
        before = world.archive.rounds()
        total = Counter[Operation]()
        for node in team:
            counted(node)
        await all_at_once(team, steps)
        for node in team:
            total.update(counted(node))
            await node.kill()
        return world.archive.rounds() - before, total

    rounds, total = run_virtual(main)
    share = rounds * nodes
    print({operation: round(count / share, 2) for operation, count in total.items()})
    assert rounds in (steps // 5, steps // 5 - 1)
    assert total["list"] / share <= 1.25
    # Besides a round's 8 reads a node, the closer looks for the snapshot of a node that leaves
    # (``quiet_pause``). Otherwise that node would wait a whole round.
    assert total["get"] / share <= 9
    assert total["put_if_absent"] / share <= 5.2
    assert cost(total) / share <= QUARTER
    expected = requests_of(
        PlannedRun(
            nodes,
            53,
            sync_every=20,
            fragments=4,
            step_seconds=round_seconds / 5,
            poll=POLL,
            quick_poll=None,
        )
    )
    print(expected)
    assert total["list"] / rounds == pytest.approx(expected.lists, rel=0.25)
    assert total["put_if_absent"] / rounds == pytest.approx(expected.puts, rel=0.25)
    assert total["get"] / rounds == pytest.approx(expected.gets, rel=0.25)


@pytest.mark.full_size
def test_a_waiting_node_makes_few_requests_and_still_lists_the_leases() -> None:
    """Its rounds in flight wait for another learner, alive, who takes no step for ten minutes."""
    world = World(DiLoCo(sync_every=20, fragments=4, quorum_size=2))

    async def main() -> list[Counter[Operation]]:
        team = [
            world.node(name, step_seconds=0.4, wrap=CountingMailbox, **AS_USUAL) for name in "ab"
        ]
        for node in team:
            await node.join()
        await all_at_once(team, 60)
        await team[0].train(40)
        assert len(team[0].learner.snapshots.in_flight()) == 2
        for node in team:
            counted(node)
        await asyncio.sleep(600.0)
        calls = [counted(node) for node in team]
        for node in team:
            await node.kill()
        return calls

    for calls in run_virtual(main):
        print(calls)
        assert calls["put_if_absent"] <= 11  # beats
        assert 10 <= calls["list"] <= 120
        assert calls["get"] <= 2.1 * 600 / POLL
        assert cost(calls) <= 1_600


def forge_rounds(archive: Archive, count: int) -> None:
    """Go on from the newest record of each fragment, without anybody having trained."""
    records: list[dict[str, Any]] = [
        json.loads(archive.ever[key][0]) for key in archive.now("rounds/")
    ]
    last = len(records) + count - 1
    for number in range(len(records), last + 1):
        old = records[number - 4]
        record: dict[str, Any] = {
            **old,
            "round": number,
            "version": old["version"] + 1,
            "step": number * 5,
        }
        for name in ("theta", "outer"):
            place = f"blobs/rounds/{number:010d}/"
            first = records[number % 4 + 4][name]
            record[name] = {**first, "key": place + first["key"].rpartition("/")[2]}
            if number > last - 4:
                archive.plant(record[name]["key"], archive.ever[first["key"]][0])
        records.append(record)
        text = json.dumps(record, sort_keys=True, separators=(",", ":"))
        archive.plant(f"rounds/{number:010d}.json", text.encode())


@pytest.mark.parametrize("damaged", [False, True], ids=["whole", "old records damaged"])
@pytest.mark.parametrize("joins", [True, False], ids=["joins", "was cut off"])
@pytest.mark.one_case
def test_a_node_a_thousand_rounds_behind_catches_up_with_few_requests(
    joins: bool, damaged: bool
) -> None:
    """Also where a copy of the folder broke off, and only the newest records are whole."""
    world = World(DiLoCo(sync_every=20, fragments=4))

    async def main() -> Counter[Operation]:
        first = world.node("first", **AS_USUAL)
        late = world.node("late", wrap=CountingMailbox, **AS_USUAL)
        await first.join()
        await train_until(first, lambda: world.archive.rounds() >= 8)
        if not joins:
            await late.join()
        await first.close()
        rounds = world.archive.rounds()
        if not joins:
            counted(late)
        forge_rounds(world.archive, 1000)
        for key in world.archive.now("rounds/")[:-4] if damaged else ():
            world.archive._objects[key] = b""
        if joins:
            await late.join()
        else:
            poller = late.node.poller
            assert poller is not None
            while poller.next_round < rounds + 1000:
                await poller.changed.next.wait()
            await asyncio.sleep(POLL)
        calls = counted(late)
        await late.train(1)
        assert late.learner.rounds_seen == rounds + 999
        await late.kill()
        return calls

    calls = run_virtual(main)
    print(calls)
    # Twice log₂ of 1,000, the newest record and parameters of four fragments, and some polls.
    assert calls["get"] <= 50
    # The one that was cut off also takes the closer's role over, and sweeps.
    assert calls["list"] <= 10
    assert calls["put_if_absent"] <= 2
    assert cost(calls) <= 80


class TimedArchive(Archive):
    """Notes when each record was created."""

    def __init__(self) -> None:
        super().__init__()
        self.created: dict[int, float] = {}

    @override
    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        created = await super().put_if_absent(key, data)
        if created and key.startswith("rounds/"):
            self.created[int(key[7:17])] = asyncio.get_running_loop().time()
        return created


class TimedEvents(list[Event]):
    """Notes when each round was seen."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: dict[int, float] = {}

    @override
    def append(self, event: Event, /) -> None:
        super().append(event)
        if isinstance(event, RoundSeen):
            self.seen[event.round] = asyncio.get_running_loop().time()


@pytest.mark.parametrize("spread", [0.1, 0.5])
@pytest.mark.full_size
def test_a_commit_is_seen_half_a_poll_later_on_average(spread: float) -> None:
    """Rounds of about a minute, by one learner alone; the one who looks publishes nothing.

    ``spread`` is by how much of itself a step may be shorter or longer.
    """
    world = World(DiLoCo(sync_every=20, fragments=4), seed=7)
    world.archive = archive = TimedArchive()
    world.store.mailbox = archive
    random = Random(7)
    events = TimedEvents()

    async def main() -> None:
        alone = world.node("alone", step_seconds=0.0, **AS_USUAL)
        looks = world.node("looks", wrap=CountingMailbox, **AS_USUAL)
        looks.events = events
        await alone.join()
        await looks.join()
        while archive.rounds() < 32:
            await asyncio.sleep(12.0 * random.uniform(1 - spread, 1 + spread))
            await alone.train(1)
        await alone.kill()
        await looks.kill()
        assert happened(looks, SnapshotPublished) == []

    run_virtual(main)
    delays = [events.seen[number] - archive.created[number] for number in range(8, 31)]
    mean = sum(delays) / len(delays)
    print(f"mean {mean:.3f} s, longest {max(delays):.3f} s")
    on_the_way = 2 * (LINK.latency_seconds + LINK.jitter_seconds)
    assert mean <= POLL / 2 + on_the_way + (0.05 if spread < 0.5 else 0.5)
    assert max(delays) <= 60 / 8 + on_the_way
