"""A run keeps the period that it plans, and the plan counts what a round costs."""

import asyncio
from dataclasses import replace

import pytest
from tests.features.timing.test_period import OPEN, Fleet, link

from gradientmail.core.syncer.aggregation.update_rule import compute
from gradientmail.core.syncer.settings import QUICK_POLL
from gradientmail.events import SnapshotPublished
from gradientmail.features.diagnostics.curves import period_limit
from gradientmail.features.timing.period import Capacity, Traffic, choose, limits
from gradientmail.node.arguments import for_store
from gradientmail.node.settings import ExtendedSettings

PIPELINED = replace(OPEN, in_flight=3, full_every=1000)
EIGHT = Traffic(deltas=1, read=1, stored=1, fragments=8, largest=1 / 8, in_flight=3)
DAY = 86_400


def seconds(records):
    """The mean of the last four periods."""
    return (records[-1].closed_at - records[-17].closed_at) / 4


def planned(records):
    return max(records[-1].period.even, records[-1].period.sized)


def with_default_polls(fleet):
    for node in fleet.nodes:
        settings = ExtendedSettings(node.settings.learner, quick_poll=QUICK_POLL)
        node.settings = for_store(settings, node.mailbox)
    return fleet


def test_a_round_of_a_step_and_a_half_is_not_rounded_to_two():
    found = Fleet(link(), poll=0.52, options=PIPELINED).run(60)
    assert seconds(found) == pytest.approx(4 * 3 * 0.52, rel=0.05)


@pytest.mark.full_size
def test_the_closer_downloads_while_it_merges():
    async def slowly(work, *args):
        await asyncio.sleep(8 if work is compute else 0)
        return work(*args)

    fleet = Fleet(link(0.1, 4), link(0.1, 3), link(0.1, 3), poll=1.0, options=PIPELINED)
    fleet.nodes[0].offload = slowly
    found = fleet.run(330)
    assert seconds(found) == pytest.approx(4 * 8 * 9 / 8, rel=0.1)  # in turn: 64


@pytest.mark.full_size
def test_rounds_make_up_for_the_upload_of_a_whole_version():
    options = replace(PIPELINED, full_every=16, in_flight=2)
    found = Fleet(link(3, 0.1), link(3, 0.1), poll=0.25, options=options).run(260)
    assert seconds(found) == pytest.approx(planned(found), rel=0.05)


@pytest.mark.full_size
def test_the_plan_counts_that_few_rounds_are_in_flight():
    options = replace(PIPELINED, in_flight=1)
    found = Fleet(link(2, 2), link(2, 2), options=options).run(240)
    assert seconds(found) == pytest.approx(planned(found), rel=0.15)
    # A round takes four transfers, two polls and a step.
    assert seconds(found) == pytest.approx(4 * (4 * 2 + 2 * 0.25 + 1), rel=0.05)
    assert period_limit(found[-1]).startswith("the delay of commits")


@pytest.mark.parametrize(("signal", "uploads"), [(None, 4), (15, 8)])
def test_a_leaving_closer_uploads_its_own_deltas_only_after_a_signal(signal, uploads):
    fleet = Fleet(link(2), poll=1.0, options=PIPELINED)
    took = []

    async def train(node):
        await node.train(40)
        await asyncio.sleep(10)  # for the rounds in flight
        await node.train(2)
        await asyncio.sleep(10)
        if signal:
            node.life.note_stop_signal(signal)
        began = node.clock.now()
        assert await node.close() == ()
        took.append(node.clock.now() - began)

    fleet.run(200, train=train)
    assert took == [pytest.approx(2 * uploads, abs=1)]


@pytest.mark.parametrize(("latency", "poll"), [(0.005, 0.1), (0.1, 0.4)])
@pytest.mark.one_case
def test_polls_in_a_bucket_follow_the_rounds_as_far_as_its_latency_allows(latency, poll):
    fleet = Fleet(*[link(latency=latency)] * 2, steps=[0.05] * 2, options=PIPELINED)
    found = with_default_polls(fleet).run(120 * poll)
    assert seconds(found) == pytest.approx(4 * 3 * poll, rel=0.15)
    assert seconds(found) == pytest.approx(planned(found), rel=0.15)
    assert all(len(record.participants) == 2 for record in found[-16:])


def test_many_nodes_take_a_longer_period_for_the_same_delay():
    def limit(nodes):
        learners = {str(number): Capacity(uplink=0.1, step=1.0) for number in range(nodes)}
        merger = limits(EIGHT, Capacity(), "merger", trains=False, merges=nodes)
        return choose(EIGHT, learners, merger, shortest=None).limit

    assert limit(2).cause == "uplink"
    assert limit(32).cause == "delay"
    assert limit(32).seconds > 1.5 * limit(2).seconds


@pytest.mark.parametrize(
    ("nodes", "overhead", "expected"),
    [
        ("a", 1.0, 12 * 8),
        ("ab", 0.5, 12 * 4),
        ("ab", 1.0, 1500 / 24),  # the period that gives half of the possible gain
        ("ab", 8.0, 1500 / 24),
    ],
)
def test_rounds_take_a_twelfth_of_a_loop_unless_that_costs_half_the_gain(nodes, overhead, expected):
    learners = dict.fromkeys(nodes, Capacity(step=1.0, overhead=overhead))
    assert choose(EIGHT, learners, (), shortest=None).limit.seconds == pytest.approx(expected)


def rounds_a_day(*, elapsed, duration, is_billed=False):
    step = 0.02
    choice = choose(
        EIGHT,
        {"a": Capacity(step=step)},
        (),
        shortest=None,
        steps=round(elapsed / step),
        samples_left=(duration - elapsed) / step,
        is_billed=is_billed,
    )
    return DAY * 8 / choice.limit.seconds


@pytest.mark.parametrize(("elapsed", "duration"), [(120, DAY), (DAY / 2, float("inf"))])
def test_a_day_of_quick_steps_leaves_few_files(elapsed, duration):
    assert rounds_a_day(elapsed=elapsed, duration=duration) == pytest.approx(91_000, rel=0.05)


def test_a_huge_length_does_not_slow_the_first_rounds():
    assert rounds_a_day(elapsed=0.5, duration=1e9) == rounds_a_day(elapsed=0.5, duration=2)


def test_a_long_run_in_a_billed_store_has_a_round_in_three_seconds():
    assert rounds_a_day(elapsed=DAY, duration=float("inf"), is_billed=True) == DAY / 3


def test_after_a_signal_in_close_the_kept_deltas_go_up_before_more_commits():
    fleet = Fleet(link(2), poll=1.0, options=PIPELINED)

    async def train(node):
        await node.train(40)
        await asyncio.sleep(10)
        await node.train(2)
        await asyncio.sleep(10)
        closing = asyncio.ensure_future(node.close())
        await asyncio.sleep(1)
        node.life.note_stop_signal(15)
        await asyncio.sleep(6 * 2)  # for four deltas, and two commits that are merged already
        await node.kill()
        closing.cancel()

    found = fleet.run(200, train=train)
    stored = asyncio.run(fleet.store.mailbox.list("blobs/snapshots/"))
    last_round = fleet.heard(SnapshotPublished)[-1].round
    assert last_round > found[-1].round
    assert int(stored[-1].split("/")[2]) == last_round
