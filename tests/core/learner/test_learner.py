"""The learner's decisions as tables, and its counting and aligning against a handoff by hand."""

import math
from typing import Any

import pytest
import torch
from tests.core.learner.bench import Bench
from tests.core.syncer.worlds import values

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.core.algorithm.schedule import Schedule
from gradientmail.core.learner.due import NEVER, PublishCounters, due_at, enough_others, next_round
from gradientmail.core.learner.shared_state import Repair
from gradientmail.events import Aligned

SCHEDULE = Schedule(10, 3)  # due at 3, 6, 10, 13, 16, 20, …: gaps 3, 3, 4


def standing(
    rounds_seen: int = -1,
    last_published: int = -1,
    published_at: int = 0,
    overwritten_at: tuple[int, ...] = (0, 0, 0),
) -> PublishCounters:
    return PublishCounters(rounds_seen, last_published, published_at, overwritten_at)


@pytest.mark.parametrize(
    ("seen", "published", "expected"), [(-1, -1, 0), (-1, 0, 1), (4, 2, 5), (4, 5, 6), (4, 4, 5)]
)
def test_next_round_decides_as_the_table_says(seen: int, published: int, expected: int) -> None:
    assert next_round(standing(rounds_seen=seen, last_published=published)) == expected


@pytest.mark.parametrize(
    ("state", "in_flight", "closing", "expected"),
    [
        # Fresh: round 0 after gap 3; at once with one step of training when it is about to close.
        (standing(), 2, False, 3),
        (standing(), 2, True, 1),
        # Round 1 after another 3, round 2 only within what may be in flight.
        (standing(last_published=0, published_at=3), 2, False, 6),
        (standing(last_published=1, published_at=6), 2, False, NEVER),
        (standing(last_published=1, published_at=6), 2, True, NEVER),
        (standing(last_published=1, published_at=6), 3, False, 10),
        # Its fragment was overwritten just now: not before a step of training.
        (standing(rounds_seen=2, last_published=2, published_at=10), 2, False, 13),
        (
            standing(rounds_seen=2, last_published=2, published_at=10, overwritten_at=(15, 0, 0)),
            2,
            False,
            16,
        ),
        (
            standing(rounds_seen=2, last_published=2, published_at=10, overwritten_at=(11, 0, 0)),
            2,
            True,
            12,
        ),
        # Others are far ahead: the next round follows what was seen.
        (standing(rounds_seen=7, last_published=2, published_at=10), 2, False, 14),
    ],
)
def test_due_decides_as_the_table_says(
    state: PublishCounters, in_flight: int, closing: bool, expected: float
) -> None:
    assert due_at(state, SCHEDULE, in_flight, closing=closing) == expected


@pytest.mark.parametrize(
    ("quorum", "live", "expected"),
    [(1, 1, 1), (1, 5, 1), (2, 2, 1), (2, 5, 1), (4, 3, 2), (4, 5, 3), (9, 4, 3)],
)
def test_enough_others_is_one_less_than_the_reachable_quorum(
    quorum: int, live: int, expected: int
) -> None:
    """``max(min(quorum, live) − 1, 1)``."""
    assert enough_others(quorum, live) == expected


def test_rounds_are_published_when_due_and_in_flight_bounds_them() -> None:
    bench = Bench(DiLoCo(sync_every=10, fragments=3, in_flight=2))
    bench.steps(30)
    assert bench.sent() == [(0, 3, 3, 12), (1, 6, 6, 24)]
    bench.arrive(0, 1.0, {"me": (3, 12)})
    bench.steps(1)
    # Overdue by far: the next goes out at once. Fragment 2 was never aligned with.
    assert bench.sent() == [(2, 31, 31, 124)]
    bench.arrive(1, 1.0, {"me": (6, 24)})
    bench.steps(3)
    assert bench.sent() == [(3, 34, 3, 12)]


def test_a_snapshot_is_a_copy_of_its_moment_and_names_its_anchor() -> None:
    bench = Bench(DiLoCo(sync_every=2, fragments=1, in_flight=1))
    bench.steps(2)
    (outgoing,) = bench.shared_state.outbox
    outgoing.ready()
    assert outgoing.anchor.number == 0
    assert outgoing.rounds_seen == -1
    assert not outgoing.final
    before = values(bench.model)
    with torch.no_grad():
        for parameter in bench.model.parameters():
            parameter.zero_()
    for name, array in outgoing.copy.arrays.items():
        assert torch.equal(array, before[name])


@pytest.mark.parametrize("mixing", [0.0, 0.25, 0.5, 0.9])
def test_aligning_mixes_and_restarts_the_counters(mixing: float) -> None:
    algorithm = DiLoCo(sync_every=10, fragments=1, in_flight=1, mixing=mixing)
    bench = Bench(algorithm)
    bench.steps(10)
    assert bench.sent() == [(0, 10, 10, 40)]
    bench.steps(2)
    old = values(bench.model)
    bench.arrive(0, 2.0, {"me": (10, 40), "other": (9, 36)})
    bench.steps(1)
    for name, value in values(bench.model).items():
        expected = mixing * old[name] + (1 - mixing) * 2.0
        torch.testing.assert_close(value, expected)
    assert bench.learner.rounds_seen == 0
    left = 13 - 10
    kept = math.floor(mixing * left)
    kept_tokens = 4 * kept
    bench.steps(10)
    assert bench.sent() == [(1, 20, 7 + kept, 28 + kept_tokens)]
    (event,) = [e for e in bench.shared_state.events if isinstance(e, Aligned)]
    assert (event.round, event.version, event.steps_replaced) == (0, 1, left)


def test_counts_that_a_commit_does_not_hold_are_kept_by_mixing_alone() -> None:
    """Not among the participants: taken is 0."""
    bench = Bench(DiLoCo(sync_every=10, fragments=1, in_flight=1, mixing=0.5))
    bench.steps(6)
    bench.arrive(0, 2.0, {"other": (9, 36)})
    bench.steps(1)
    bench.steps(10)
    # ⌊0.5·7⌋ steps remain, with their samples.
    assert bench.sent() == [(1, 10, 3 + 3, 12 + 12)]


def test_a_round_about_to_close_is_published_early() -> None:
    bench = Bench(DiLoCo(sync_every=100, fragments=2, in_flight=2, quorum_size=3))
    bench.shared_state.live = 3
    bench.now = 1.0
    for _ in range(5):
        bench.now += 1.0
        bench.steps(1)
    assert bench.sent() == []
    assert bench.shared_state.next_publish.round == 0  # due in 45 s, others may be quicker
    bench.shared_state.others = (0, 1)
    bench.shared_state.notify_learner()
    bench.steps(1)
    assert bench.sent() == []
    bench.shared_state.others = (0, 2)
    bench.shared_state.notify_learner()
    bench.steps(1)
    assert bench.sent() == [(0, 7, 7, 28)]
    # Of another round they say nothing.
    bench.shared_state.others = (0, 2)
    bench.shared_state.notify_learner()
    bench.steps(1)
    assert bench.sent() == []


def test_a_failure_is_raised_by_every_step() -> None:
    bench = Bench(DiLoCo(sync_every=4, fragments=1, in_flight=1))
    error = RuntimeError("gone")
    bench.shared_state.fail(error)
    bench.shared_state.fail(RuntimeError("later"))
    for _ in range(2):
        with pytest.raises(RuntimeError, match="gone"):
            bench.steps(1)


def test_a_repair_puts_every_sick_fragment_back_at_once() -> None:
    bench = Bench(DiLoCo(sync_every=10, fragments=2, in_flight=2))
    bench.steps(6)
    assert [row[0] for row in bench.sent()] == [0]
    names = [[spec.name for spec in fragment.specs] for fragment in bench.fragments]
    own: dict[str, Any] = dict(bench.model.named_parameters())
    with torch.no_grad():
        own[names[0][0]].view(-1)[0] = math.nan
        own[names[1][0]].view(-1)[0] = math.inf
    bench.shared_state.repairs.append(Repair(0, 5, (names[0][0],)))
    bench.shared_state.notify_learner()
    bench.steps(1)
    for value in values(bench.model).values():
        assert torch.equal(value, torch.zeros_like(value))  # the anchors
    assert not bench.shared_state.repairs
    # Round 0 is still open: it goes out again with the steps since the repair, which lasted until
    # now: that very step counts from the next.
    bench.steps(3)
    sent = bench.sent()
    assert sent[0][0] == 0
    assert sent[0][2] <= 3


def test_a_late_report_of_a_repaired_nan_drops_no_sound_steps() -> None:
    bench = Bench(DiLoCo(sync_every=4, fragments=2, in_flight=2))
    first, second = (fragment.specs[0].name for fragment in bench.fragments)
    bench.steps(4)
    bench.shared_state.repairs.append(Repair(0, 2, (first,)))
    bench.shared_state.notify_learner()
    bench.steps(6)
    assert [row[0] for row in bench.sent()] == [0, 1, 0, 1]
    trained = bench.model.get_parameter(second).data.fill_(7.0)
    bench.shared_state.repairs.append(Repair(1, 4, (second,)))
    bench.shared_state.notify_learner()
    bench.steps(1)
    assert trained.unique().tolist() == [7.0]
    assert [event.round for event in bench.shared_state.events] == [0]


def test_every_round_that_is_asked_for_again_is_published_again() -> None:
    """Two rounds are asked for between two steps, and the earlier one is asked for last."""
    bench = Bench(DiLoCo(sync_every=6, fragments=3, in_flight=3))
    bench.steps(6)
    assert [row[0] for row in bench.sent()] == [0, 1, 2]
    for number in (1, 0):
        bench.shared_state.repairs.append(Repair(number, 2 * number + 2, ()))
    bench.shared_state.notify_learner()
    bench.steps(6)
    assert [row[0] for row in bench.sent()] == [0, 1, 2]


def test_leaving_with_nothing_in_flight_is_immediate() -> None:
    bench = Bench(DiLoCo(sync_every=10, fragments=2, in_flight=2))
    flush = bench.learner.job_end.flush
    bench.steps(3)
    assert bench.learner.snapshots.in_flight() == ()
    assert flush.publish() == ()
    bench.steps(2)
    assert bench.learner.snapshots.in_flight() == (0,)
    assert flush.publish() == (0,)
    bench.learner.settle()
    for value in values(bench.model).values():
        assert torch.equal(value, torch.zeros_like(value))


def test_the_loop_knows_when_a_round_is_due() -> None:
    """The loop learns the next round and the seconds until it, unless a commit is awaited."""
    bench = Bench(DiLoCo(sync_every=20, fragments=2, in_flight=1))
    for _ in range(4):
        bench.now += 0.5
        bench.steps(1)
    assert (bench.shared_state.next_publish.round, bench.shared_state.next_publish.due_seconds) == (
        0,
        6 * 0.5,
    )
    for _ in range(6):
        bench.now += 0.5
        bench.steps(1)
    assert [row[0] for row in bench.sent()] == [0]
    assert bench.shared_state.next_publish.round is None


def test_news_at_a_first_step_does_not_put_off_a_round_that_is_due():
    bench = Bench(DiLoCo(sync_every=1, fragments=1))
    bench.learner.step(4, acts=False)
    bench.shared_state.notify_learner()
    assert bench.learner.needs_model()
