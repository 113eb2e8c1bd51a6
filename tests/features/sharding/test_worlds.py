"""The dealing in simulated worlds: under kills, pauses and outages, and what it costs."""

import asyncio
import itertools
from collections import Counter, deque
from random import Random

import numpy as np
import pytest
from tests.core.syncer.worlds import World, happened
from tests.simulator.faults import FaultyMailbox
from tests.simulator.quotas import Account
from tests.simulator.store import Connection
from tests.simulator.virtual_time import run_virtual

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.commands.runs.positions import cursors_at
from gradientmail.events import CursorDamaged, TaskFailed, TrainsWithout
from gradientmail.features.job.keys import out_key
from gradientmail.features.sharding.cursors import RETAINED, read_cursor
from gradientmail.features.sharding.grant_queue import TIMEOUT_SECONDS, GrantSource
from gradientmail.features.sharding.keys import CURSORS, cursor_prefix
from gradientmail.features.sharding.order import shuffled
from gradientmail.node.records import ExtendedExchange
from gradientmail.utils.spans import union

NAME = "0" * 32
LINK = Connection(latency_seconds=0.02, jitter_seconds=0.02)


def move(model, _):
    for weights in model.values():
        weights[:] += 0.01


def is_all_given(grant_queue):
    return grant_queue.bounds is not None and grant_queue.bounds.is_all_given


class Loop:
    """A node that reads what it is dealt. It waits by sleeping, where a real one blocks."""

    def __init__(self, fleet, name, step_seconds=0.5, batch=4, connection=LINK, data=NAME):
        self.node = fleet.world.node(
            name,
            step_seconds=step_seconds,
            samples=batch,
            poll=0.5,
            lease_every=60,
            lease_timeout=120,
            connection=connection,
            wrap=lambda view: fleet.wrap(FaultyMailbox(view, fleet.on_request)),
            model={f"w{number}": np.zeros(2, np.float32) for number in range(4)},
            change=move,
        )
        self.view = fleet.world.store.views[-1]
        self.source = GrantSource(data, fleet.length, batch)
        self.read = []
        self.ungranted = 0
        self.is_reading = True
        """False while the node trains on other data."""
        self.awake = asyncio.Event()
        self.awake.set()
        self.task = asyncio.ensure_future(self.live())

    async def live(self):
        node = self.node
        batch = self.source.per_batch
        await node.join()
        grant_queue = node.deal(self.source)
        pieces = grant_queue.pieces(max_wait=0)
        ready = deque()
        is_granted = True
        while not node.learner.run_state().stopping:
            await self.awake.wait()
            if not self.is_reading:
                await node.train(1)
                continue
            while len(ready) < batch:
                if is_granted:
                    await self.wait_for(grant_queue, len(ready))
                is_granted = bool(grant_queue.waiting)
                start, stop, is_counted = next(pieces)
                ready += zip(range(start, stop), itertools.repeat(is_counted))
            positions, granted = zip(*(ready.popleft() for _ in range(batch)), strict=True)
            spans = ((at, at + 1) for at in itertools.compress(positions, granted))
            grant_queue.train_on(union(spans), 0)
            await node.train(1)
            self.read += [shuffled(position, self.source.length) for position in positions]
            self.ungranted += not (is_granted or is_all_given(grant_queue))
        await node.close()

    async def wait_for(self, grant_queue, ahead):
        grant_queue.train_on((), ahead)
        silent = 0.0
        while silent < TIMEOUT_SECONDS:
            if grant_queue.waiting or is_all_given(grant_queue):
                return
            news = [grant_queue.bell.get() for _ in range(grant_queue.bell.qsize())]
            await asyncio.sleep(0.05)
            silent = 0.0 if news or self.node.shared_state.job.is_holding_back() else silent + 0.05

    async def kill(self):
        self.task.cancel()
        await self.node.kill()

    async def pause(self, seconds):
        self.view.pause()
        self.awake.clear()
        await asyncio.sleep(seconds)
        self.view.resume()
        self.awake.set()


class Fleet:
    def __init__(self, length, seed=0, **options):
        self.world = World(DiLoCo.auto(**{"total_samples": length} | options), seed)
        self.length = length
        self.loops = []
        self.requests = Counter()
        self.loses_answers = False
        self.wrap = lambda mailbox: mailbox
        self.written = set()

    def on_request(self, operation, key):
        """Count it. With ``loses_answers``, every third record of a cursor gets no answer."""
        is_cursor = key.startswith(CURSORS)
        self.requests[is_cursor] += 1
        is_first_put = operation == "put_if_absent" and key not in self.written
        if self.loses_answers and is_cursor and is_first_put:
            self.written.add(key)
            if len(self.written) % 3 == 0:
                return "after"
        return None

    async def unread_by(self, loop, name):
        """The examples that the newest cursor grants to a loop, and that it has not read yet."""
        archive = self.world.archive
        cursor = await read_cursor(archive, archive.now(cursor_prefix(NAME))[-1])
        (spans,) = (grant.spans for grant in cursor.grants if grant.learner == name)
        granted = {shuffled(position, self.length) for span in spans for position in range(*span)}
        return granted - set(loop.read)

    def start(self, name, **options):
        self.loops.append(Loop(self, name, **options))
        return self.loops[-1]

    def run(self, story):
        """The share of the data that was read, and the share of repeats among what was read."""

        async def main():
            await story()
            done, _ = await asyncio.wait([loop.task for loop in self.loops])
            assert [task.result() for task in done if not task.cancelled()]

        run_virtual(main)
        failed = [x for loop in self.loops for x in happened(loop.node, TaskFailed)]
        assert not [event for event in failed if event.task == "deal"]
        read = [index for loop in self.loops for index in loop.read]
        print(figures := (len(set(read)) / self.length, 1 - len(set(read)) / len(read)))
        return figures


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.full_size
def test_unequal_nodes_read_each_example_once_though_answers_are_lost(seed):
    async def story():
        fleet.loses_answers = True
        link = Connection(latency_seconds=0.02, jitter_seconds=0.02, failures=0.01)
        for name, seconds, batch in zip("abcd", (0.4, 0.5, 0.7, 0.9), (4, 7, 3, 8), strict=True):
            fleet.start(name, step_seconds=seconds, batch=batch, connection=link)

    covered, repeats = (fleet := Fleet(8000, seed)).run(story)
    assert (covered >= 0.99, repeats < 0.03) == (True, True)
    assert len(fleet.world.archive.now(cursor_prefix(NAME))) <= 2 * RETAINED + 1


@pytest.mark.parametrize(
    ("fate", "seed"), [("killed", 0), ("killed", 1), ("restarted", 1), ("paused", 0), ("leaves", 2)]
)
@pytest.mark.one_case
def test_the_unread_examples_of_an_absent_node_are_dealt_again(fate, seed):
    async def story():
        victim = [fleet.start(name) for name in "abc"][seed]
        await asyncio.sleep(Random(seed).uniform(40, 120))
        rest = await fleet.unread_by(victim, "abc"[seed])
        assert len(rest) > 8
        if fate == "leaves":
            victim.node.life.note_stop_signal(15)
        elif fate != "paused":
            await victim.kill()
        fleet.start("abc"[seed] if fate == "restarted" else "late")
        if fate == "paused":
            await victim.pause(190)
        else:
            await asyncio.sleep(190)
        # A sleeper has not read on yet, and no second epoch has begun.
        read = [index for loop in fleet.loops for index in loop.read]
        assert len(read) < fleet.length
        assert rest <= set(read)

    covered, repeats = (fleet := Fleet(8000, seed)).run(story)
    least = 0.98 if fate == "paused" else 0.99  # a sleeper finishes the grant that it has lost
    assert (covered >= least, repeats < 0.04) == (True, True)


@pytest.mark.full_size
def test_the_others_take_over_the_data_of_a_node_that_is_taken_out():
    async def story():
        for name in "abc":
            fleet.start(name)
        await asyncio.sleep(30)
        fleet.world.archive.plant(out_key("b"), b"{}")

    shares = []
    for seed in range(4):  # how much the last grants leave unread is a matter of chance
        covered, _ = (fleet := Fleet(2000, seed)).run(story)
        shares.append(covered)
        a, b, c = (loop.read for loop in fleet.loops)
        assert set(b[-4:]) <= {*a, *c}
    assert np.mean(shares) >= 0.99


@pytest.mark.full_size
def test_a_node_that_leaves_takes_no_data_with_it():
    """Its last steps are on other data, so the commits do not show the others how far it read."""

    async def story():
        leaving = fleet.start("a")
        _ = fleet.start("b")
        await asyncio.sleep(30)
        leaving.is_reading = False
        await asyncio.sleep(5)
        leaving.node.life.note_stop_signal(15)

    covered, _ = (fleet := Fleet(1500, total_samples=1540)).run(story)
    assert covered == 1
    assert not happened(fleet.loops[1].node, TrainsWithout)


def test_what_a_killed_node_had_not_committed_is_read_again_and_nothing_else():
    async def story():
        first = fleet.start("a")
        while len(first.read) < 4 * 47:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        await first.kill()
        fleet.start("a")

    fleet = Fleet(1000, total_samples=400, sync_every=10, sync_warmup=0, fragments=1)
    fleet.run(story)
    first, second = (loop.read for loop in fleet.loops)
    assert second[:28] == first[160:]
    assert not set(first[:160]) & set(second)


def test_eight_nodes_that_wait_for_a_quota_repeat_next_to_nothing():
    async def story():
        for number in range(8):
            fleet.start(f"n{number}", step_seconds=0.2, batch=1)

    fleet = Fleet(800, fragments=3)
    fleet.wrap = Account(has_headers=False).wrap
    covered, repeats = fleet.run(story)
    assert covered > 0.97
    assert repeats < 0.03


def test_nodes_train_through_an_outage_and_are_dealt_to_again():
    async def story():
        loops = [fleet.start(name) for name in "abc"]
        await asyncio.sleep(40)
        before = [len(loop.read) for loop in loops]
        for loop in loops:
            loop.view.connected = False
        await asyncio.sleep(60)
        for loop, read in zip(loops, before, strict=True):
            loop.view.connected = True
            assert len(loop.read) - read >= 8 * (60 - TIMEOUT_SECONDS - 1)
        await asyncio.sleep(45)
        ungranted.extend(loop.ungranted for loop in loops)
        # With this seed, c comes back last, and claims a round that is long over.
        latest = loops[0].node.node.poller.commit_log.latest
        assert [part.learner for part in latest.participants] == ["a", "b", "c"]

    ungranted = []
    _, repeats = (fleet := Fleet(10**6, total_samples=5000)).run(story)
    dropped = sum(loop.node.learner.counts.dropped_among(0, 5000) for loop in fleet.loops)
    # No commit holds the steps that the outage dropped, so their examples must be dealt again.
    # The limit of 1% applies to all other repeats.
    assert repeats < 0.01 + 4 * dropped / 5000
    assert min(ungranted) > 0
    assert ungranted == [loop.ungranted for loop in fleet.loops]


@pytest.mark.full_size
def test_examples_of_a_slow_nodes_dropped_steps_go_to_the_others():
    async def story():
        fleet.start("a")
        fleet.start("b")
        await asyncio.sleep(5)
        slow = fleet.start("slow", step_seconds=1.0)
        await asyncio.sleep(5)
        slow.view.connection = Connection(up=0.01)  # no delta arrives, but its claims do
        await asyncio.sleep(40)
        dropped = set(slow.read[40:])
        await asyncio.sleep(100)
        # While it lives, nobody revokes its grant.
        a, b, _ = (loop.read for loop in fleet.loops)
        assert len(dropped) > 100
        assert dropped <= {*a, *b}
        await slow.kill()

    (fleet := Fleet(10**6, total_samples=3000)).run(story)
    a, b, slow = (loop.read for loop in fleet.loops)
    assert len(slow) > 300
    assert set(slow[40:]) <= {*a, *b}


@pytest.mark.parametrize("damage", [b"", b"{", b'{"end":-1}', b'{"end":5,"returned":[[4,2]]}'])
@pytest.mark.full_size
def test_a_damaged_record_is_reported_and_costs_only_repeats(damage):
    async def story():
        for name in "ab":
            fleet.start(name)
        await asyncio.sleep(60)
        archive = fleet.world.archive
        await archive.delete([newest := archive.now(cursor_prefix(NAME))[-1]])
        archive.plant(newest, damage)

    covered, repeats = (fleet := Fleet(2000, total_samples=2200)).run(story)
    assert (covered, repeats < 0.15) == (1, True)
    assert any(happened(loop.node, CursorDamaged) for loop in fleet.loops)


@pytest.mark.parametrize("keep_every", [None, 12])
@pytest.mark.full_size
def test_past_cursors_are_swept_and_every_fork_begins_where_it_would_have(keep_every, monkeypatch):
    monkeypatch.setattr(
        "gradientmail.features.sharding.account.GRANT_ROUNDS", 2
    )  # a record in every period

    async def story():
        fleet.start("a")
        sleeper = fleet.start("b")
        await asyncio.sleep(25)
        await sleeper.pause(40)

    async def cursors_of_forks():
        exchange = ExtendedExchange(archive)
        run = fleet.loops[0].node.node.context.run
        return [await cursors_at(exchange, run, number, pytest.fail) for number in fork_rounds]

    fleet = Fleet(1600, sync_every=4, fragments=2, keep_every=keep_every)
    fleet.run(story)
    archive = fleet.world.archive
    last = archive.rounds() - 1
    kept_rounds = fleet.loops[0].node.node.context.run.kept_rounds(last)
    fork_rounds = [-1, *kept_rounds, last - 2, last - 1, last]
    written = {key for key in archive.ever if "/past/" in key}
    swept = written - set(archive.now())
    assert len(kept_rounds) >= (3 if keep_every else 1)
    assert len(written - swept) <= len(fork_rounds) + RETAINED < len(swept)

    after_sweeps = run_virtual(cursors_of_forks)
    for key in swept:
        archive.plant(key, archive.ever[key][0])
    assert after_sweeps == run_virtual(cursors_of_forks)
    assert all(NAME in cursors for cursors in after_sweeps[1:])


@pytest.mark.parametrize(
    ("nodes", "step_seconds", "steps"),
    [(1, 0.1, 1500), (4, 10.0, 50), pytest.param(32, 0.1, 600, marks=pytest.mark.full_size)],
)
@pytest.mark.full_size
def test_dealing_adds_at_most_a_fifth_to_the_requests(nodes, step_seconds, steps):
    async def story():
        for number in range(nodes):
            fleet.start(f"n{number}", step_seconds=step_seconds)

    covered, _ = (fleet := Fleet(4 * steps * nodes)).run(story)
    print(share := fleet.requests[True] / fleet.requests[False])
    assert (share <= 0.2, covered >= 0.98) == (True, True)
    assert not any(loop.ungranted for loop in fleet.loops)
