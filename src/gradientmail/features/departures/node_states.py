"""The states of a node, as the commands and the other nodes' logs report them.

The rounds, and what the nodes have recorded of each other, decide first. The age of a heartbeat
compares two machines' clocks, so it counts only if the rounds agree with it, and no other node can
tell.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

FEW_ROUNDS = 4
"""A node may miss this many times as many rounds as it usually does."""
PAUSE_SECONDS = 600.0
"""A node may contribute nothing for this long without a warning, as when it evaluates or saves."""

type State = Literal["live", "starting", "late", "silent", "left", "unknown", "merges", "out"]
type Case = Literal[
    "out",
    "replaced",
    "failed",
    "left",
    "lost",
    "unknown",
    "merges",
    "starting",
    "stuck",
    "pausing",
    "slow",
    "live",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    """What the mailbox shows of one node."""

    is_out: bool = False
    """Whether ``gradientmail stop --node`` has removed it."""
    is_replaced: bool = False
    reason: str = ""
    """Why its newest process has left, if that is recorded."""
    is_lost: bool = False
    """Whether another node has seen its lease expire, by that node's own clock."""
    is_watched: bool = False
    """Whether a live node has been in the run with it, and would record that it is lost."""
    has_lease: bool = False
    is_merger: bool = False
    is_starting: bool = False
    """Whether it has joined within ``PAUSE_SECONDS``, and no known round has shown it since."""
    timeout: float = math.inf
    """The seconds after which its lease expires."""
    beat_seconds: float | None = None
    """The age of its heartbeat by this machine's clock; None if that has no time."""
    commit_seconds: float = math.inf
    """The age of the run's newest round."""
    away_seconds: float = math.inf
    """The time since its last round or its joining, from the rounds; infinite if it is unknown."""
    rounds: int = 0
    """The recent rounds that it has contributed to."""
    possible: int = 0
    """The recent rounds since it has joined."""
    missed: int = 0
    """The recent rounds since its last one."""
    missed_seconds: float = 0.0
    """The time since the first round that it is known to have missed since then."""
    usual_gap: int = 1
    """The most rounds from one of its recent contributions to the next."""


def seems_expired(node: Evidence) -> bool:
    """Whether both its heartbeat and its last round seem older than its lease lasts."""
    if node.beat_seconds is None:
        return False
    return min(node.beat_seconds, node.away_seconds) > node.timeout


def _has_paused(node: Evidence) -> bool:
    return node.missed > FEW_ROUNDS * node.usual_gap


def _has_beaten_since(node: Evidence) -> bool:
    """Whether its heartbeat is clearly newer than its pause, which a dead node's is not."""
    return (node.beat_seconds or 0.0) < node.missed_seconds * (1 - 1 / FEW_ROUNDS)


def _is_in_timed_rounds(node: Evidence) -> bool:
    return node.rounds > 0 and math.isfinite(node.commit_seconds)


CASES: tuple[tuple[Case, State, Callable[[Evidence], bool]], ...] = (
    ("out", "out", lambda node: node.is_out),
    ("replaced", "left", lambda node: node.is_replaced),
    ("failed", "left", lambda node: node.reason == "failed"),
    ("left", "left", lambda node: node.reason != ""),
    ("lost", "silent", lambda node: node.is_lost or (seems_expired(node) and not node.is_watched)),
    ("left", "left", lambda node: not node.has_lease),
    (
        "unknown",
        "unknown",
        lambda node: node.beat_seconds is None and not _is_in_timed_rounds(node),
    ),
    ("merges", "merges", lambda node: node.is_merger),
    ("starting", "starting", lambda node: node.rounds == 0 and node.possible <= FEW_ROUNDS),
    ("stuck", "late", lambda node: _has_paused(node) and node.missed_seconds > PAUSE_SECONDS),
    ("starting", "starting", lambda node: node.is_starting),
    ("pausing", "late", lambda node: _has_paused(node) and _has_beaten_since(node)),
    ("pausing", "silent", _has_paused),
    ("slow", "late", lambda node: node.possible > max(2 * node.rounds, FEW_ROUNDS)),
    ("live", "live", lambda _: True),
)
"""Each case, the state that it is shown as, and its condition. The first that holds applies."""


def classify(node: Evidence) -> tuple[Case, State]:
    """Return the case that applies to a node, and its state."""
    return next((case, state) for case, state, holds in CASES if holds(node))
