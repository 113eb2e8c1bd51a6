"""What a run holds, as a function of its newest records."""

from types import SimpleNamespace

from gradientmail.features.job.holdings import Goal, Holding, Positions
from gradientmail.features.job.ledger import JobLedger

GOAL = Goal((0, 10))


def trained(*spans, goal=GOAL):
    size = sum(stop - start for start, stop in spans)
    return Holding(size, (Positions("data", spans, goal),), read=size)


def after(*rounds):
    """The ledger of two fragments and ten samples, after rounds with these additions."""
    ledger = JobLedger([], 2, 0, 10)
    for number, additions in enumerate(rounds):
        holds = ledger.added(number % 2, dict(zip("ab", additions, strict=False)))
        ledger = ledger.after(SimpleNamespace(round=number, fragment=number % 2, holds=holds))
    return ledger


def test_a_run_holds_only_what_every_fragment_holds():
    ledger = after([trained((0, 10))], [trained((0, 4))])
    assert (ledger.samples, ledger.progress, ledger.is_finished) == (4, 0.4, False)
    assert ledger.everywhere("data") == ((0, 4),)
    assert ledger.anywhere("data") == ((0, 10),)
    assert ledger.lacking("data") == 6


def test_a_position_that_is_trained_twice_counts_once():
    repeats = [trained((0, 6)), trained((2, 8))]
    ledger = after(repeats, repeats)
    assert (ledger.samples, ledger.lacking("data"), ledger.is_finished) == (8, 2, False)


def test_a_run_is_finished_with_the_last_position_of_its_last_fragment():
    rounds = [[trained((0, 9))], [trained((1, 10))], [trained((9, 10))], [trained((0, 1))]]
    assert not after(*rounds[:3]).is_finished
    assert after(*rounds).is_finished
    assert after(*rounds).progress == 1


def test_positions_beyond_the_goal_make_up_for_lost_ones_only_in_a_stream():
    for is_stream in (False, True):
        additions = [trained((0, 4), (6, 12), goal=Goal((0, 10), is_stream=is_stream))]
        assert after(additions, additions).is_finished == is_stream


def test_a_job_without_a_goal_ends_by_the_count_of_every_fragment():
    assert not after([Holding(20)], [Holding(9)]).is_finished
    assert after([Holding(20)], [Holding(9), Holding(1)]).is_finished
