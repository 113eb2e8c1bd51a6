"""A run of ``DiLoCo.auto`` chooses its period, its closer, and whom it waits for."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from itertools import count
from random import Random

import numpy as np
import pytest
from tests.simulator.store import Connection, SimulatedStore
from tests.simulator.virtual_time import VirtualClock, run_virtual
from tests.simulator.world import SimulatedNode, Training

from gradientmail import DiLoCo, events
from gradientmail.backend import NumpyBackend
from gradientmail.commands.runs import links
from gradientmail.commands.runs.bill import PlannedRun
from gradientmail.core.running_node import Executors
from gradientmail.core.syncer.aggregation.update_rule import compute
from gradientmail.features.diagnostics.curves import mean_speed, period_limit, period_steps
from gradientmail.features.diagnostics.lost_steps import lost_steps
from gradientmail.features.metrics.fields import mean_loss
from gradientmail.features.timing.period import MOST_OVERHEAD, Capacity, Traffic, choose
from gradientmail.node.dedicated_aggregator import DedicatedAggregator
from gradientmail.node.records import ExtendedRound
from gradientmail.node.settings import ExtendedSettings
from gradientmail.utils.clock import at_once, inline
from gradientmail.verification import verify

OPEN = DiLoCo.auto(delta_dtype="F4", full_every=16, fragments=4)
THIN = DiLoCo.auto(delta_dtype="F4", full_every=16, fragments=4, sync_every=16, adaptive=True)
SIZE = 4096
DELTA = SIZE * 4.25 / 8


def link(up=1e-3, down=1e-3, latency=0.01):
    """A delta takes so many seconds."""
    return Connection(latency, up=DELTA / up, down=DELTA / down)


class Fleet:
    def __init__(self, *connections, poll=0.25, steps=(), options=THIN):
        self.store = SimulatedStore(seed=0)
        self.nodes = []
        for number, connection in enumerate(connections):
            draw = np.random.default_rng(number)

            def change(model, _, draw=draw):
                for values in model.values():
                    values[:32] += 1 + draw.standard_normal(32, np.float32)

            model = {name: np.zeros(SIZE, np.float32) for name in "abcd"}
            training = Training(model, change, steps[number] if steps else 1.0)
            view = self.store.view(connection)
            settings = ExtendedSettings(f"n{number}", poll)
            self.nodes.append(SimulatedNode(view, settings, options, training, number))

    def run(self, seconds, *beside, train=lambda node: node.train(10**9)):
        async def main():
            for node in self.nodes:
                await node.join()
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.gather(*map(train, self.nodes), *beside), seconds)
            for node in self.nodes:
                await node.kill()

        run_virtual(main)
        box = self.store.mailbox
        return [ExtendedRound.from_bytes(at_once(box.get(x))) for x in at_once(box.list("rounds/"))]

    async def merger(self, connection, after):
        await asyncio.sleep(after)
        settings = ExtendedSettings(f"merge--{after}", 0.25, lease_every=10.0)
        executors = Executors(VirtualClock(), Random(after), inline, inline, has_disk=False)
        merger = DedicatedAggregator(
            self.store.view(connection), settings, NumpyBackend(), executors, bool
        )
        try:
            await merger.run()
        finally:
            await merger.abandon()

    def heard(self, kind):
        return [event for node in self.nodes for event in node.events if isinstance(event, kind)]


def slow_down_copies(fleet, seconds):
    for node in fleet.nodes:
        node.posted = lambda _, node=node: setattr(node, "busy", node.busy + seconds)


def period(records):
    return period_steps(records[-17:], 4)


@pytest.mark.parametrize(("poll", "steps", "limit"), [(0.25, 16, ""), (3.0, 36, "polls")])
@pytest.mark.one_case
def test_a_quick_link_gets_the_shortest_period_that_polls_allow(poll, steps, limit):
    fleet = Fleet(link(), link(), poll=poll)
    found = fleet.run(300)
    line = fleet.heard(events.TrainingProgress)[-1]
    assert (period(found), line.period, line.limit) == (steps, steps, limit)
    assert found[-1].step == pytest.approx(found[-1].participants[0].local_step, rel=0.1)
    assert asyncio.run(verify(fleet.store.mailbox, backend=NumpyBackend())).violations == ()


@pytest.mark.parametrize(
    ("options", "poll", "steps"),
    [
        (OPEN, 1.0, 2),
        (OPEN, 2.5, 3),
        (replace(OPEN, in_flight=1), 1.0, 4),
        (replace(OPEN, sync_every=6), 1.0, 6),
    ],
)
@pytest.mark.full_size
def test_slow_steps_take_as_many_rounds_as_polls_and_options_allow(options, poll, steps):
    fleet = Fleet(link(0.1), link(0.1), poll=poll, steps=[10.0, 10.0], options=options)

    async def train(node):
        while True:
            node.learner.metrics.note({"loss": 3.0})
            await node.train(1)
            assert len(node.learner.snapshots.in_flight()) <= options.in_flight

    found = fleet.run(400, train=train)
    made = found[-1].participants[0].local_step
    assert made - found[-13].participants[0].local_step == 3 * steps
    assert period(found) == steps
    assert found[-1].step - found[-1].period.ahead == pytest.approx(made, abs=2)
    assert {(len(record.participants), mean_loss([record])) for record in found} == {(2, 3.0)}
    speed = sum(node.training.samples for node in fleet.nodes) / 10
    assert mean_speed(found[-17:]) == pytest.approx(speed, rel=0.05)
    assert asyncio.run(verify(fleet.store.mailbox, backend=NumpyBackend())).violations == ()


@pytest.mark.parametrize("after", [0, 60])
@pytest.mark.full_size
def test_a_node_whose_step_outlasts_a_short_period_contributes(after):
    fleet = Fleet(link(), link(), poll=1.0, steps=[5.0, 40.0], options=OPEN)
    slow = fleet.nodes.pop()

    async def join():
        await asyncio.sleep(after)
        await slow.join()
        fleet.nodes.append(slow)
        await slow.train(10**9)

    assert all(record.part_of("n1") for record in fleet.run(600, join())[-8:])


@pytest.mark.full_size
def test_a_closer_whose_link_prevents_a_short_period_hands_over():
    fleet = Fleet(link(0.5, 6), link(), link(), poll=2.0, steps=[15.0] * 3, options=OPEN)
    fleet.run(300)
    assert len(fleet.heard(events.HandedOver)) == 1


@pytest.mark.full_size
def test_the_late_steps_of_a_short_period_draw_no_warning():
    fleet = Fleet(link(), link(), poll=1.0, steps=[10.0, 10.0], options=OPEN)
    fleet.run(400)
    for node in fleet.nodes:
        counts = node.learner.counts
        counts.step += 8  # as if the last ones were not flushed
        assert counts.merged_share() < 0.5
        assert lost_steps("", node.node.context.run, counts, moved_unseen=False) is None


def test_a_short_run_does_not_leave_a_slower_node_out_for_a_shorter_period():
    nodes = {name: Capacity(step=step) for name, step in zip("abcd", (1, 1, 1, 3), strict=True)}
    traffic = Traffic(1, 1, 1, 4, 0.25, in_flight=2)
    choice = choose(traffic, nodes, (), shortest=None, samples_left=300)
    assert choice.limit == (6, "steps", "d")


@pytest.mark.parametrize(("steps", "expected"), [(0, 2), (250, 3), (1500, 8), (10**6, 16)])
def test_the_shortest_period_grows_with_the_run(steps, expected):
    traffic = Traffic(1, 1, 1, 4, 0.25, in_flight=4)
    nodes = {"a": Capacity(step=1.0)}
    assert choose(traffic, nodes, (), shortest=None, steps=steps).limit.seconds == expected


@pytest.mark.full_size
def test_a_run_that_is_known_to_be_short_spends_more_on_copies():
    def seconds(steps):
        samples = steps and 2 * steps * Fleet(link()).nodes[0].training.samples
        fleet = Fleet(
            link(), link(), poll=1.0, steps=[10.0] * 2, options=replace(OPEN, total_samples=samples)
        )
        slow_down_copies(fleet, 1)
        return fleet.run(500)[-1].period.even

    assert seconds(None) == pytest.approx((2 * 4 * 10.5 * 1500 / 24) ** 0.5, rel=0.12)
    assert seconds(250) == pytest.approx(4 / MOST_OVERHEAD)  # the objective alone gives 31 s


def test_a_slow_link_gets_the_period_that_doctor_predicts():
    found = Fleet(*[link(5, 1)] * 3).run(800)
    plan = PlannedRun(3, 4 * SIZE, 16, 4, delta_dtype="F4", commit_dtype="F4", full_every=16)
    predicted = links.limit_of(plan, 8e-6 * DELTA / 5, 8e-6 * DELTA)
    assert period(found) == pytest.approx(predicted.seconds, rel=0.15)
    assert all(len(record.participants) == 3 for record in found[8:])
    assert period_limit(found[-1]) == "n0's uplink"


def test_a_merger_is_advised_where_it_would_halve_the_period():
    found = Fleet(*[link(0.5, 3)] * 4, poll=1.0).run(150)
    assert period_limit(found[-1]).startswith("n0's downlink (gradientmail merge")


@pytest.mark.full_size
def test_the_period_follows_a_changing_link_without_oscillating():
    fleet = Fleet(link(), link())

    async def change():
        for seconds, connection in ((100, link(6, 1)), (1000, link())):
            await asyncio.sleep(seconds)
            for node in fleet.nodes:
                node.mailbox.connection = connection

    found = fleet.run(1600, change())
    slow = [
        record.period.sized
        for record in found
        if 500 < record.closed_at - found[0].closed_at < 1100
    ]
    assert 4 * 6 * (1 + 32 / 16 / 4.25) < min(slow) <= max(slow) < 1.2 * min(slow)
    assert period(found) == 16
    seconds = [max(record.period.sized, 16) for record in found]
    assert all(0.499 < b / a < 2.001 for a, b in zip(seconds, seconds[4:], strict=False))


@pytest.mark.full_size
def test_an_outage_is_not_taken_for_a_slow_link():
    fleet = Fleet(*[link(1, 0.2)] * 2, poll=1.0)

    async def cut(mailbox):
        await asyncio.sleep(50)
        sent = mailbox.up.carried
        while mailbox.up.carried == sent:  # noqa: ASYNC110 - a wire has no event
            await asyncio.sleep(0.005)
        mailbox.connected = False
        await asyncio.sleep(15)
        mailbox.connected = True

    found = fleet.run(110, cut(fleet.nodes[0].mailbox))
    assert fleet.heard(events.StoreUnavailable)
    assert not fleet.heard(events.MomentumReset)
    assert max(record.period.sized for record in found) < 16


@pytest.mark.full_size
def test_a_late_node_with_a_slow_downlink_catches_up():
    fleet = Fleet(link(), link(), link(6, 6), poll=1.0)
    late = fleet.nodes.pop()

    async def join():
        await asyncio.sleep(100)
        await late.join()
        fleet.nodes.append(late)
        await late.train(10**9)

    assert all(len(record.participants) == 3 for record in fleet.run(1600, join())[-8:])


@pytest.mark.full_size
def test_the_period_weighs_copies_against_the_gain_of_more_periods():
    fleet = Fleet(link(), link(), poll=1.0)
    slow_down_copies(fleet, 2)
    last = fleet.run(300)[-1]
    assert period_limit(last) == "n0's overhead"
    # Copies of 8 s would be a twelfth of 96 s, but that would cost over half of the gain.
    step = 1 + 8 / 64
    assert last.period.even == pytest.approx(step * 1500 / 24, rel=0.1)


@pytest.mark.parametrize(
    ("sums", "nodes", "periods"), [(False, 2, 24), (True, 2, 8), (True, 3, 12), (True, 8, 24)]
)
def test_a_short_fine_tuning_on_few_busy_nodes_has_fewer_periods(sums, nodes, periods):
    learners = {str(number): Capacity(step=1.0, overhead=0.7) for number in range(nodes)}
    traffic = Traffic(1, 1, 1, 4, 0.25)
    choice = choose(traffic, learners, (), shortest=None, samples_left=240 * nodes, sums=sums)
    assert choice.limit.seconds == pytest.approx(240 / periods)


@pytest.mark.parametrize(
    ("length", "overhead", "expected"),
    [(240_000, 10.0, 480.0), (4800, 10.0, 200.0), (240, 10.0, 10.0)],
    ids=["a twelfth from the start", "24 periods", "24 periods, whatever they cost"],
)
def test_rounds_take_a_twelfth_unless_the_job_has_too_few_periods(length, overhead, expected):
    learners = dict.fromkeys("ab", Capacity(step=1.0, overhead=overhead))
    choice = choose(Traffic(1, 1, 1, 4, 0.25), learners, (), shortest=None, samples_left=2 * length)
    assert choice.limit.seconds == pytest.approx(expected)


def slow_mergers(seconds, upload=1e-3, options=OPEN):
    """Two nodes whose merges last so long, in a job of 600 steps that take a second each."""

    async def slowly(work, /, *args, **kwargs):
        if work is compute:
            await asyncio.sleep(fleet.merge_seconds)
        return work(*args, **kwargs)

    fleet = Fleet(link(upload), link(upload), options=replace(options, total_samples=600 * 8))
    fleet.merge_seconds = seconds
    for node in fleet.nodes:
        node.offload = slowly
    return fleet


@pytest.mark.parametrize(
    ("options", "upload", "is_slowed"),
    [(OPEN, 1e-3, True), (THIN, 1e-3, False), (OPEN, 30.0, False)],
    ids=["by default", "with the advice", "beside a slower link"],
)
def test_steps_wait_if_slow_merges_would_leave_a_job_few_periods(options, upload, is_slowed):
    fleet = slow_mergers(5, upload, options)
    periods = len(fleet.run(5000, train=lambda node: node.train(300))) / 4
    assert 20 < periods < 28 if is_slowed else periods < 16
    assert len(fleet.heard(events.StepsSlowed)) == 2 * is_slowed


def test_waiting_steps_lose_no_more_than_the_nodes_gain():
    durations = []

    async def train(node):
        began = node.clock.now()
        await node.train(300)
        durations.append(node.clock.now() - began)

    slow_mergers(20).run(5000, train=train)
    assert len(durations) == 2
    assert all(450 < seconds <= 601 for seconds in durations)


def test_steps_do_not_wait_while_nobody_merges():
    fleet = slow_mergers(5)
    durations = []

    async def train(node):
        for fleet.merge_seconds in (5, 10_000, 10_000):
            began = node.clock.now()
            await node.train(60)
            durations.append((node.clock.now() - began) / 60)

    fleet.run(5000, train=train)
    assert min(durations[:2]) > 1.3
    assert durations[4:] == pytest.approx([1, 1])


@pytest.mark.parametrize(
    ("steps", "is_billed", "expected"),
    [(2000, True, 16), (40_000, True, 100), (10**6, True, 200), (10**6, False, 16)],
)
def test_a_long_run_in_a_bucket_saves_egress(steps, is_billed, expected):
    traffic = Traffic(1, 1, 1, 4, 0.25)
    nodes = {"a": Capacity(step=2.0)}
    choice = choose(traffic, nodes, (), shortest=16, steps=steps, is_billed=is_billed)
    assert choice.limit.seconds == pytest.approx(2.0 * expected)


@pytest.mark.parametrize("odd", [1, 3, 6, 9])
@pytest.mark.parametrize("slow_part", ["upload", "work"])
@pytest.mark.one_case
def test_one_odd_timing_at_the_start_sets_no_period(slow_part, odd):
    fleet = Fleet(link(), poll=1.0)
    calls = count(1)
    (node,) = fleet.nodes

    def once_slow(call):
        async def slowed(*args):
            await asyncio.sleep(20 * (hasattr(node, "learner") and next(calls) == odd))
            return await call(*args)

        return slowed

    async def train(node):
        if slow_part == "upload":
            node.node.context.payloads.store = once_slow(node.node.context.payloads.store)
        await node.train(10**9)

    node.offload = once_slow(inline) if slow_part == "work" else inline
    node.hashing = inline
    assert max(record.period.sized for record in fleet.run(80, train=train)) < 16


def test_the_next_round_is_merged_while_a_commit_goes_up():
    async def slowly(work, *args):
        await asyncio.sleep(10 * (work is compute))
        return work(*args)

    fleet = Fleet(link(10), poll=1.0, options=replace(THIN, full_every=1000, in_flight=3))
    fleet.nodes[0].offload = slowly
    assert period(fleet.run(400)) == pytest.approx(4 * 10 * 9 / 8, rel=0.15)  # in turn: 80


@pytest.mark.full_size
def test_the_closer_uploads_only_commits_and_downloads_only_deltas():
    fleet = Fleet(*[link()] * 4, poll=1.0, options=replace(THIN, full_every=4))
    rounds = len(fleet.run(200))
    closer = fleet.nodes[0].mailbox
    wholes = (4 + rounds / 4) * 4 * SIZE
    assert closer.up.carried == pytest.approx(rounds * DELTA + wholes, rel=0.1)
    assert closer.down.carried == pytest.approx(3 * rounds * DELTA, rel=0.1)


@pytest.mark.full_size
def test_steps_in_bursts_do_not_postpone_the_rounds():
    async def train(node):
        while True:
            await node.train(40)
            await asyncio.sleep(10)

    assert len(Fleet(link(), steps=[0.001]).run(200, train=train)) >= 18


@pytest.mark.parametrize(("others", "upload"), [(1, 60), (3, 6)])
@pytest.mark.full_size
def test_a_slow_link_sets_the_period_if_the_run_gains_from_its_node(others, upload):
    found = Fleet(*[link()] * others, link(upload, 1)).run(200 + 25 * upload)
    assert all(len(record.participants) == others + 1 for record in found[-8:])
    assert period_limit(found[-1]) == f"n{others}'s uplink"


def test_a_third_node_counts_from_the_start_if_it_needs_under_two_hundred_steps():
    traffic = Traffic(deltas=1, read=1, stored=1, fragments=3, largest=1 / 3)
    quick = Capacity(step=1.0)
    learners = {"a": quick, "b": quick, "home": replace(quick, uplink=1 / 170)}
    assert choose(traffic, learners, [], shortest=None, out=["home"]).counted == learners.keys()


@pytest.mark.full_size
def test_rounds_include_the_slower_link_when_no_link_can_keep_a_fixed_period():
    options = DiLoCo(16, 4, delta_dtype="F4", commit_dtype="F4", full_every=16)
    found = Fleet(link(30, 1), link(40, 1), poll=2.0, options=options).run(900)
    assert [len(record.participants) for record in found[-8:]] == [2] * 8


@pytest.mark.full_size
def test_a_link_that_costs_the_run_too_much_is_left_out_and_reported():
    fleet = Fleet(link(), link(), link(), link(60, 1))
    found = fleet.run(300)
    assert (period(found), found[-1].period.too_slow) == (16, ("n3",))
    assert "would cost the run more" in fleet.heard(events.LearnerMissing)[-1].why


@pytest.mark.full_size
def test_a_node_with_slower_steps_is_in_every_round():
    found = Fleet(link(), link(), steps=[1.0, 6.0]).run(400)
    assert all(len(record.participants) == 2 for record in found[-20:])


@pytest.mark.full_size
def test_a_much_slower_node_does_not_set_the_period_and_joins_the_rounds_that_it_reaches():
    found = Fleet(*[link()] * 4, poll=1.0, steps=[4.0, 4.0, 4.0, 41.0]).run(1000)
    assert (period(found), found[-1].period.too_slow) == (pytest.approx(16, abs=1), ("n3",))
    assert 3 <= sum(bool(record.part_of("n3")) for record in found[-40:]) <= 16  # it makes 16 steps


def test_a_dead_node_is_soon_not_awaited():
    fleet = Fleet(link(), link(), link())

    async def train(node):
        await node.train(50 if node is fleet.nodes[2] else 10**9)
        await node.kill()

    assert period(fleet.run(150, train=train)) == 16


@pytest.mark.full_size
def test_the_quicker_downlink_closes_and_the_lost_momentum_is_reported():
    fleet = Fleet(*[link(0.5, 3)] * 3, link(0.5, 0.2))
    assert period(fleet.run(400)) <= 20
    assert [event.successor for event in fleet.heard(events.HandedOver)] == ["n3"]
    assert len(fleet.heard(events.MomentumReset)) == 1


@pytest.mark.full_size
def test_a_slow_merger_gives_the_role_up_for_good():
    fleet = Fleet(link(), link(), poll=1.0)
    found = fleet.run(400, fleet.merger(link(6, 0.1), after=5))
    assert 3 <= sum(bool(record.merger) for record in found) <= 6
    assert period(found) == 16


@pytest.mark.full_size
def test_a_merger_on_a_busy_machine_keeps_the_role_beside_quick_steps():
    fleet = Fleet(link(), steps=[0.01], options=replace(THIN, adaptive=False, overlap_steps=0))
    found = fleet.run(60, fleet.merger(link(latency=0.1), after=1))
    closers = [record.merger for record in found]
    since_first = closers[closers.index("merge--1") :]
    assert len(since_first) >= 10
    assert set(since_first) == {"merge--1"}


@pytest.mark.full_size
def test_a_spare_merger_keeps_waiting():
    fleet = Fleet(link())
    found = fleet.run(300, fleet.merger(link(), after=5), fleet.merger(link(), after=40))
    assert {record.merger for record in found[10:]} == {"merge--5"}


@pytest.mark.full_size
def test_the_closer_keeps_up_with_many_distant_nodes(monkeypatch):
    # So many nodes would choose 26 s for the delay of commits, which would hide a slow closer.
    monkeypatch.setattr("gradientmail.features.timing.period.LATE_SHARE", 0.0)
    options = replace(THIN, delta_dtype=None)
    found = Fleet(*[link(latency=0.15)] * 24, poll=1.0, options=options).run(70)
    assert period_steps(found[-9:], 4) <= 20  # downloads in turn would take 34 s
    assert len(found[-1].participants) == 24


@pytest.mark.parametrize(
    ("options", "kept"),
    [
        (replace(OPEN, outer_momentum=0.8), 1),
        (replace(THIN, sync_every=4, outer_momentum=0.8), 0.5),
        (OPEN, 0.7),
    ],
)
def test_a_young_run_that_chose_a_short_period_keeps_the_step_after_a_snapshot(options, kept):
    fleet = Fleet(*[link()] * 4, steps=[8] * 4, options=options)
    for node in fleet.nodes:
        node.training = replace(node.training, change=lambda model, _: model["a"].__iadd__(3))
    fleet.run(1000, train=lambda node: node.train(2))
    assert fleet.nodes[0].training.model["a"][0] == pytest.approx(3 + 3 * kept)
