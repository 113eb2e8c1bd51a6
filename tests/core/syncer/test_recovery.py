"""Restarts, sweeping, nodes that come late, creators that race or die."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, Literal, cast, override

import numpy as np
import pytest
import torch
from tests.core.syncer.history import (
    check_history,
    check_settled,
    check_tidy,
    leftovers,
    manifest,
    newest,
)
from tests.core.syncer.worlds import (
    MortalMailbox,
    Tiny,
    World,
    happened,
    live_and_die,
    model_of,
    mortal,
    same,
    train_until,
    values,
)
from tests.simulator.store import Connection
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import train_together

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.core.exchange.records import Beat
from gradientmail.errors import LearnerReplaced
from gradientmail.events import LeaseLost, LeaseRenewed, RunCreated
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.wrapped import Call, WrappedMailbox

ALGORITHM = DiLoCo(sync_every=4, fragments=2, in_flight=2)


@pytest.mark.parametrize("strike", ["before", "after"])
@pytest.mark.parametrize("at", [5, 12, 20, 28, 33, 37, 41, 45, 49])
@pytest.mark.one_case
def test_a_node_alone_that_is_killed_goes_on_when_it_restarts(
    at: int, strike: Literal["before", "after"]
) -> None:
    async def main() -> None:
        world = World(ALGORITHM)
        first = world.node("a", wrap=mortal(at, strike))
        assert not await live_and_die(first, 30)
        done = world.archive.rounds()
        again = world.node("a")
        await again.join()
        started = asyncio.get_running_loop().time()
        await train_until(again, lambda: world.archive.rounds() > done)
        # At once: neither a lease nor a takeover timeout goes by.
        assert asyncio.get_running_loop().time() - started <= 4
        await again.train(12)
        await again.close()
        check_history(world.archive)
        check_settled(world.archive, again)
        await check_tidy(world)

    run_virtual(main, limit_seconds=500)


def test_kills_between_commit_and_sweep_never_leave_objects_behind() -> None:
    """Every closer dies right after its record; the next one is another node."""

    class AtTheRecord(MortalMailbox):
        async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
            record = call.operation == "put_if_absent" and call.key.startswith("rounds/")
            if record and await act():
                self.dead.set()
            if self.dead.is_set():
                await asyncio.Event().wait()
            return await act()

    async def main() -> None:
        world = World(ALGORITHM)
        for life in range(6):
            node = world.node(
                f"n{life}",
                wrap=lambda inner: AtTheRecord(inner, 0, "after"),
                lease_every=1,
                lease_timeout=3,
            )
            before = world.archive.rounds()
            assert not await live_and_die(node, 500)
            assert world.archive.rounds() == before + 1
        assert leftovers(world.archive) != []
        last = world.node("last", lease_every=1, lease_timeout=3)
        await last.join()
        goal = world.archive.rounds() + 6
        await train_until(last, lambda: world.archive.rounds() >= goal)
        await last.close()
        check_history(world.archive)
        await check_tidy(world)

    run_virtual(main, limit_seconds=1000)


@pytest.mark.full_size
def test_the_number_of_objects_stays_bounded() -> None:
    async def main() -> None:
        world = World(ALGORITHM)
        nodes = [world.node("a"), world.node("b")]
        counts: list[int] = []

        async def watch() -> None:
            while True:
                await asyncio.sleep(1)
                counts.append(len(world.archive.now()) - world.archive.rounds())

        watching = asyncio.ensure_future(watch())
        await train_together(nodes, 150)
        watching.cancel()
        assert world.archive.rounds() >= 70
        # manifest, its claim, 2 initial payloads; 2 payloads in each of 2P + 1 rounds; snapshots
        # with payloads of two learners in two rounds in flight; leases, claims; history.
        assert max(counts) <= 4 + 2 * 5 + 2 * 2 * 3 + 6 + 2 * 3
        assert max(counts[100:]) <= max(counts[:100])
        check_history(world.archive)

    run_virtual(main, limit_seconds=1000)


def test_sweeping_keeps_exactly_the_objects_that_the_spec_lists() -> None:
    async def main() -> None:
        world = World(replace(ALGORITHM, keep_every=0))
        node = world.node("a")
        await node.join()
        await node.train(21)
        await node.close()
        archive = world.archive
        last = archive.rounds() - 1
        records = check_history(archive)
        # The closer deletes blobs/rounds/{r-2P} with every round r.
        expected = {"manifest.json", "claims/manifest/001.json"}
        expected |= {ref["key"] for ref in manifest(archive)["init"]}
        expected |= {f"rounds/{r:010d}.json" for r in range(last + 1)}
        expected |= {
            r[kind]["key"] for r in records[max(last - 3, 0) :] for kind in ("theta", "outer")
        }
        expected |= {f"claims/{last + 1:010d}/001.json"}
        assert set(archive.now()) == expected

    run_virtual(main, limit_seconds=500)


def test_a_node_that_arrives_late_starts_from_the_newest_commit() -> None:
    async def main() -> None:
        world = World(ALGORITHM)
        early = world.node("early")
        await early.join()
        await early.train(21)
        late = world.node("late", model=Tiny(99))
        await late.join()
        committed = newest(world.archive)
        for name, value in values(model_of(late)).items():
            assert value.double().numpy().tolist() == committed[name].tolist()
        assert late.learner.rounds_seen == world.archive.rounds() - 1
        joined = world.archive.rounds()
        await asyncio.gather(early.train(20), late.train(20))
        await asyncio.gather(early.close(), late.close())
        found = check_history(world.archive)
        together = [r["round"] for r in found if len(r["participants"]) == 2]
        assert together
        assert min(together) <= joined + 3
        for node in (early, late):
            check_settled(world.archive, node)

    run_virtual(main, limit_seconds=500)


@pytest.mark.parametrize("seed", [0, 1, 2])
@pytest.mark.full_size
def test_a_node_joins_a_run_that_commits_faster_than_it_can_fetch(seed: int) -> None:
    """It downloads four fragments at a time; the payloads of the others are swept meanwhile."""

    class Wide(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            for number in range(9):
                self.register_parameter(f"p{number}", torch.nn.Parameter(torch.zeros(4000)))

    async def main() -> None:
        world = World(DiLoCo(sync_every=9, fragments=9, in_flight=2), seed=seed)
        fast = world.node("fast", model=Wide(), step_seconds=0.1, poll=0.02)
        await fast.join()
        joined = asyncio.Event()
        training = asyncio.ensure_future(train_until(fast, joined.is_set))
        await asyncio.sleep(5)
        slow = world.node(
            "slow",
            model=Wide(),
            step_seconds=0.5,
            # A payload takes about as long as the 2P + 1 rounds for which it is kept.
            connection=Connection(0.01, 0.01, bytes_per_second=8000),
        )
        await slow.join()
        assert slow.learner.rounds_seen < world.archive.rounds() - 1
        behind = slow.learner.rounds_seen
        joined.set()
        await training
        await fast.close()
        slow.mailbox.connection = Connection()  # type: ignore[attr-defined]
        await slow.train(60)
        await slow.close()
        assert slow.learner.rounds_seen > behind
        check_history(world.archive)
        check_settled(world.archive, slow)

    run_virtual(main, limit_seconds=3000)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.one_case
def test_creators_that_race_make_one_run(seed: int) -> None:
    async def main() -> None:
        world = World(ALGORITHM, seed=seed)
        nodes = [world.node(name) for name in "abcd"]
        await train_together(nodes, 12)
        created = [node for node in nodes if happened(node, RunCreated)]
        assert len(created) == 1
        assert manifest(world.archive)["created_by"] == created[0].settings.learner
        init = [key for key in world.archive.ever if key.startswith("blobs/init/")]
        assert sorted(init) == sorted(ref["key"] for ref in manifest(world.archive)["init"])
        check_history(world.archive)

    run_virtual(main, limit_seconds=500)


@pytest.mark.parametrize("name", ["slow", "quick"])
def test_two_creators_at_once_adopt_one_manifest_and_the_loser_cleans_up(name) -> None:
    """The claimant stalls before its manifest; another creates the run; the first wakes."""

    async def main() -> None:
        world = World(ALGORITHM)
        held = asyncio.Event()
        reached = asyncio.Event()
        slow = world.node(name)
        quick = world.node("quick")
        put = slow.mailbox.put_if_absent

        async def late(key: str, data: bytes) -> bool:
            if key == "manifest.json":
                reached.set()
                await held.wait()
            return await put(key, data)

        slow.mailbox.put_if_absent = late  # type: ignore[method-assign,assignment]
        joining = asyncio.ensure_future(slow.join())
        await reached.wait()
        started = asyncio.get_running_loop().time()
        await quick.join()
        # 30 polls with an unchanged count of uploads.
        assert name == "quick" or 7.5 <= asyncio.get_running_loop().time() - started <= 9
        assert manifest(world.archive)["created_by"] == "quick"
        held.set()
        await joining
        assert same(model_of(slow), model_of(quick))
        init = world.archive.now("blobs/init/")
        assert sorted(init) == sorted(ref["key"] for ref in manifest(world.archive)["init"])
        assert happened(slow, RunCreated) == []
        if name == "quick":  # one of the two has lost the id
            await asyncio.gather(slow.kill(), quick.kill())
            return
        await asyncio.gather(slow.train(8), quick.train(8))
        await asyncio.gather(slow.close(), quick.close())
        check_history(world.archive)

    run_virtual(main, limit_seconds=500)


def test_a_creator_that_has_lost_the_race_stops_uploading_a_large_model() -> None:
    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=4))
        held = asyncio.Event()
        reached = asyncio.Event()
        uploads = []
        models = [{name: np.full(2**18, seed, "float32") for name in "abcd"} for seed in (1, 2)]
        slow = world.node("slow", model=models[0])
        quick = world.node("quick", model=models[1])
        put = slow.mailbox.put_if_absent

        async def late(key: str, data: bytes) -> bool:
            if key.startswith("blobs/init/"):
                uploads.append(key)
                reached.set()
                await held.wait()
            return await put(key, data)

        slow.mailbox.put_if_absent = late  # type: ignore[method-assign,assignment]
        joining = asyncio.ensure_future(slow.join())
        await reached.wait()
        await quick.join()
        held.set()
        await joining
        assert len(uploads) == 1
        assert all((array == 2).all() for array in models[0].values())
        init = world.archive.now("blobs/init/")
        assert sorted(init) == sorted(ref["key"] for ref in manifest(world.archive)["init"])
        await asyncio.gather(slow.kill(), quick.kill())

    run_virtual(main, limit_seconds=500)


def test_a_creator_uploads_deleted_payloads_again() -> None:
    """A launch script on another machine clears the address."""

    class Cleared(WrappedMailbox):
        async def around(self, call, act):
            result = await act()
            if call.key.startswith("blobs/init/001") and not world.archive.deleted:
                await world.archive.delete(world.archive.now("blobs/"))
            return result

    async def main() -> None:
        for node in (world.node("a", wrap=Cleared), world.node("b")):
            await node.join()
            await node.kill()
        assert same(*map(model_of, world.nodes))

    world = World(ALGORITHM)
    run_virtual(main, limit_seconds=500)


def test_a_creator_killed_before_the_manifest_is_replaced_after_the_stall() -> None:
    async def main() -> None:
        world = World(ALGORITHM)
        first = world.node("a", wrap=mortal(12))  # after its claim, between its uploads
        assert not await live_and_die(first, 1)
        assert world.archive.now("claims/") == ["claims/manifest/001.json"]
        assert "manifest.json" not in world.archive.ever
        started = asyncio.get_running_loop().time()
        second = world.node("b")
        await second.join()
        assert 7.5 <= asyncio.get_running_loop().time() - started <= 9
        assert world.archive.now("claims/manifest") == [
            "claims/manifest/001.json",
            "claims/manifest/002.json",
        ]
        await second.train(8)
        await second.close()
        check_history(world.archive)

    run_virtual(main, limit_seconds=500)


class SlowLine(WrappedMailbox):
    """Uploads share one line of 2 MiB/s."""

    uploads = 0

    @override
    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        left = float(call.sent) if call.operation == "put_if_absent" else 0.0
        self.uploads += 1
        while left > 0:
            await asyncio.sleep(0.05)
            left -= 0.05 * 2**21 / self.uploads
        self.uploads -= 1
        return await act()


@pytest.mark.full_size
def test_a_creator_whose_line_is_slow_is_not_taken_for_dead() -> None:
    """Its fragments follow each other, so that those who wait see each one come."""

    async def main() -> None:
        world = World(DiLoCo(sync_every=8, fragments=8))
        large = {f"w{i}": np.zeros(2**22, np.float32) for i in range(8)}  # 16 MiB, 8 seconds each
        models = {"a": large, "b": {name: array + 1 for name, array in large.items()}}
        nodes = [world.node(name, wrap=SlowLine, model=models[name]) for name in "ab"]
        joining = asyncio.ensure_future(nodes[0].join())
        await asyncio.sleep(1)
        await nodes[1].join()
        await joining
        assert asyncio.get_running_loop().time() > 60
        assert manifest(world.archive)["created_by"] == "a"
        assert "claims/manifest/002.json" not in world.archive.ever
        for node in nodes:
            await node.kill()

    run_virtual(main, limit_seconds=900)


@pytest.mark.parametrize(
    ("every", "outage", "seconds"), [(None, 0, 5.5), (5, 0, 10.5), (12, 0, 24.5), (5, 12, 18.5)]
)
@pytest.mark.one_case
def test_a_dead_creator_of_a_large_model_is_replaced_when_its_lease_ends(every, outage, seconds):
    class Away(WrappedMailbox):
        async def around(self, call, act):
            if 1 < (now := asyncio.get_running_loop().time()) < outage:
                await asyncio.sleep(outage - now)
            return await act()

    async def main():
        world = World(DiLoCo(sync_every=8, fragments=1))
        world.archive.plant("claims/manifest/001.json", b'{"learner":"dead"}')
        if every:
            beat = Beat(every=every)
            world.archive.plant("leases/dead/0000000001.json", beat.to_bytes())
        model = {"w": np.zeros(2**23, np.float32)}  # its upload may take 32 s
        node = world.node("a", model=model, wrap=Away, lease_every=5, lease_timeout=10)
        await node.join()
        await node.kill()
        return asyncio.get_running_loop().time()

    assert run_virtual(main, limit_seconds=500) == pytest.approx(seconds, abs=0.5)


@pytest.mark.parametrize(("claims", "latency", "most"), [(1, 0.6, 60), (60, 0.05, 20)])
@pytest.mark.full_size
def test_slow_polls_and_many_dead_creators_do_not_stop_a_takeover(claims, latency, most):
    async def main():
        world = World(DiLoCo(sync_every=8, fragments=1))
        for attempt in range(1, claims + 1):
            world.archive.plant(f"claims/manifest/{attempt:03d}.json", b'{"learner":"dead"}')
        model = {"w": np.zeros(2**25, np.float32)}  # its upload may take 128 s
        node = world.node("a", model=model, connection=Connection(latency_seconds=latency))
        await node.join()
        await node.kill()
        return asyncio.get_running_loop().time()

    assert run_virtual(main, limit_seconds=500) < most


def test_a_restarted_creator_finds_its_own_claim_and_goes_on() -> None:
    async def main() -> None:
        world = World(ALGORITHM)
        assert not await live_and_die(world.node("a", wrap=mortal(12)), 1)
        again = world.node("a")
        await again.join()
        assert asyncio.get_running_loop().time() < 1
        assert manifest(world.archive)["created_by"] == "a"
        assert world.archive.now("claims/manifest") == ["claims/manifest/001.json"]

    run_virtual(main, limit_seconds=500)


@pytest.mark.full_size
def test_a_node_whose_beat_is_missing_from_a_listing_renews_at_once() -> None:
    """If it waited ten minutes for its renewal, one of two processes would work in vain."""

    async def main() -> None:
        world = World(ALGORITHM)
        slow = {"lease_every": 600.0, "lease_timeout": 1200.0}
        old = world.node("twin", **slow)
        await old.join()
        await old.train(6)
        new = world.node("twin", **slow)
        await new.join()
        began = asyncio.get_running_loop().time()

        async def until_replaced() -> float:
            with pytest.raises(LearnerReplaced, match="'twin'"):
                await old.train(60)
            return asyncio.get_running_loop().time() - began

        noticed, _ = await asyncio.gather(until_replaced(), new.train(60))
        assert noticed < 40
        assert happened(new, LeaseLost) == []
        await new.close()
        check_history(world.archive)

    run_virtual(main, limit_seconds=500)


class Lagging(WrappedMailbox):
    """Listings of the leases are those of a second ago."""

    def __init__(self, inner: Mailbox) -> None:
        super().__init__(inner)
        self._listed: list[tuple[float, Any]] = []

    @override
    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        answer = await act()
        if (call.operation, *call.keys) != ("list", "leases/"):
            return answer
        now = asyncio.get_running_loop().time()
        self._listed.append((now, answer))
        return next((old for at, old in reversed(self._listed) if at <= now - 1.0), cast("T", ()))


def test_listings_that_lag_do_not_make_a_node_renew_again_and_again() -> None:
    async def main() -> None:
        world = World(ALGORITHM)
        node = world.node("a", wrap=Lagging, lease_every=10.0, lease_timeout=30.0)
        await node.join()
        await node.train(60)
        assert 4 <= len(happened(node, LeaseRenewed)) <= 8
        await node.close()

    run_virtual(main, limit_seconds=500)


def test_the_newer_of_two_processes_with_one_id_wins() -> None:
    async def main() -> None:
        world = World(ALGORITHM)
        old = world.node("twin")
        await old.join()
        await old.train(6)
        new = world.node("twin")
        await new.join()
        await new.train(8)
        with pytest.raises(LearnerReplaced, match="'twin'"):
            await old.train(8)
        assert len(happened(old, LeaseLost)) == 1
        await old.kill()
        await new.train(20)
        before = world.archive.rounds()
        await new.train(8)
        assert world.archive.rounds() >= before + 3
        assert happened(new, LeaseLost) == []
        await new.close()
        check_history(world.archive)
        assert world.archive.now("leases/") == []

    run_virtual(main, limit_seconds=500)


def test_stray_objects_under_every_prefix_are_ignored() -> None:
    strays = [
        "rounds/notes.txt", "rounds/.DS_Store", "rounds/1.json", "rounds/0000000099.json.tmp",
        "snapshots/x", "snapshots/0000000000/UPPER.json", "snapshots/0000000001/b/c.json",
        "snapshots/notes/a.json", "claims/x", "claims/0000000000/abc.json", "leases/x",
        "leases/b/1.json", "leases/B/0000000001.json", "leases/b/notes.txt", "blobs/x",
        "blobs/init/readme", "blobs/rounds/0000000000/readme.md", "blobs/snapshots/.DS_Store",
        ".DS_Store", "notes.txt",
    ]  # fmt: skip

    async def main() -> None:
        world = World(ALGORITHM)
        for key in strays:
            world.archive.plant(key, b"not ours")
        nodes = [world.node("a"), world.node("b")]
        await train_together(nodes, 24)
        archive = world.archive
        records = [key for key in archive.now("rounds/00") if key not in strays]
        assert len(records) >= 10
        assert set(strays) <= set(archive.now())
        others = {e for node in nodes for e in node.node.poller.roster.live}  # type: ignore[union-attr]
        assert others <= {"a", "b"}

    run_virtual(main, limit_seconds=500)


def test_bad_claims_and_beats_do_not_stop_a_node() -> None:
    async def main() -> None:
        world = World(ALGORITHM)
        world.archive.plant("claims/0000000001/001.json", b"\xff\xfe not JSON")
        world.archive.plant("claims/0000000003/001.json", b'{"learner":"NOT AN ID"}')
        world.archive.plant("leases/ghost/0000000001.json", b"[" * 10000)
        nodes = [world.node("a"), world.node("b")]
        await train_together(nodes, 40)
        assert len(check_history(world.archive)) >= 8

    run_virtual(main, limit_seconds=500)
