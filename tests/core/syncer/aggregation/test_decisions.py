"""The election and the quorum, as tables from facts to decisions."""

import pytest

from gradientmail.core.syncer.aggregation import election, quorum
from gradientmail.core.syncer.aggregation.election import Turn
from gradientmail.core.syncer.aggregation.quorum import QuorumState

FOLLOWING = election.ElectionFacts(
    stands_by=False,
    has_read_claims=True,
    holds_claim=False,
    is_vacant=False,
    aggregator_lives=True,
    waited=5.0,
    timeout=30.0,
)
TURNS = {
    "the closer lives and is in time": ({}, Turn.FOLLOW),
    "the timeout is just reached": ({"waited": 30.0}, Turn.FOLLOW),
    "the timeout has passed": ({"waited": 30.1}, Turn.CLAIM_FOR_SILENCE),
    "the closer's lease is gone": ({"aggregator_lives": False}, Turn.CLAIM_FOR_LEASE),
    "a lost lease explains a silence": (
        {"aggregator_lives": False, "waited": 99.0},
        Turn.CLAIM_FOR_LEASE,
    ),
    "nobody has claimed the round": ({"is_vacant": True}, Turn.CLAIM_FOR_LEASE),
    "unread claims may name a live closer": (
        {"has_read_claims": False, "aggregator_lives": False, "waited": 99.0},
        Turn.FOLLOW,
    ),
    "the node holds the claim": ({"holds_claim": True}, Turn.CLOSE),
    "its own claim never times out": ({"holds_claim": True, "waited": 99.0}, Turn.CLOSE),
    "a node that is out ignores its claim": (
        {"stands_by": True, "holds_claim": True},
        Turn.STAND_BY,
    ),
    "a node that is out claims nothing": ({"stands_by": True, "is_vacant": True}, Turn.STAND_BY),
}


@pytest.mark.parametrize(("changes", "expected"), TURNS.values(), ids=TURNS)
def test_the_election_decides(changes, expected):
    assert election.decide(FOLLOWING._replace(**changes)) is expected


WITH_QUORUM = quorum.QuorumFacts(
    accepted=2,
    quorum_size=2,
    have_all_reported=False,
    needs_last_commit=False,
    is_sending_finals=False,
    grace_left=None,
)
STATES = {
    "the quorum is just reached": ({}, QuorumState.BEGIN_GRACE),
    "the grace has time left": ({"grace_left": 0.5}, QuorumState.GRACE),
    "the grace is over": ({"grace_left": 0.0}, QuorumState.CLOSE),
    "only a rounding error is left": ({"grace_left": 1e-12}, QuorumState.CLOSE),
    "one snapshot is lacking": ({"accepted": 1}, QuorumState.LACK_QUORUM),
    "no grace makes up for the quorum": (
        {"accepted": 1, "grace_left": 0.0},
        QuorumState.LACK_QUORUM,
    ),
    "no more snapshots can come": (
        {"accepted": 1, "have_all_reported": True},
        QuorumState.BEGIN_GRACE,
    ),
    "all snapshots were rejected": (
        {"accepted": 0, "have_all_reported": True},
        QuorumState.LACK_QUORUM,
    ),
    "a learner needs the last commit": (
        {"needs_last_commit": True, "grace_left": 0.0},
        QuorumState.AWAIT_COMMIT,
    ),
    "such a learner does not count as lacking": (
        {"needs_last_commit": True, "accepted": 0},
        QuorumState.AWAIT_COMMIT,
    ),
    "final deltas go up first": (
        {"is_sending_finals": True, "grace_left": 0.0},
        QuorumState.AWAIT_FINALS,
    ),
    "the closer polls for its quorum meanwhile": (
        {"is_sending_finals": True, "accepted": 1},
        QuorumState.LACK_QUORUM,
    ),
}


@pytest.mark.parametrize(("changes", "expected"), STATES.values(), ids=STATES)
def test_the_quorum_decides(changes, expected):
    assert quorum.decide(WITH_QUORUM._replace(**changes)) is expected
