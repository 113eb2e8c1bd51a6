"""The keys of requests to stop or end a run, and of a trainer's scale."""

import re
from collections.abc import Iterable
from typing import Literal

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.node_ids import check_learner_id

STOPS = "leases/_stop/"
"""The prefix of stop requests. Every node sees them when it lists the leases."""
OUT = "leases/_out/"
"""The prefix of the names of nodes that are taken out of the run."""
END = "leases/_end.json"
"""The request to end the run before its length."""
EARLY_STOPS = "leases/_early/"
"""The prefix of the marks that trainers leave when they stop early. Only commands read them."""
SCALE = "starts/scale.json"
_STOP = re.compile(r"leases/_stop/(round|samples)-([0-9]{1,18})\.json")
_OUT = re.compile(rf"{OUT}{layout.LEARNER}\.json")


def stop_key(after: Literal["round", "samples"], number: int) -> str:
    """The key of a request to stop after round ``number``, or after ``number`` samples in all."""
    if not 0 <= number < 10**18:
        raise ValueError(f"{after} {number} is not between 0 and 10**18")
    return f"{STOPS}{after}-{number}.json"


def parse_stop_key(key: str) -> tuple[str, int] | None:
    """The unit (``round`` or ``samples``) and the number in a stop request's key."""
    match = _STOP.fullmatch(key)
    return (match[1], int(match[2])) if match else None


def early_stop_key(next_round: int) -> str:
    """The key that says that a trainer has stopped early before round ``next_round``."""
    return f"{EARLY_STOPS}{layout.ten_digits(next_round, 'round')}.json"


def out_key(learner: str) -> str:
    """The key that takes ``learner`` out of the run, for as long as it exists."""
    return f"{OUT}{check_learner_id(learner)}.json"


def out_among(keys: Iterable[str]) -> frozenset[str]:
    """The nodes that ``keys`` take out of the run."""
    return frozenset(match[1] for match in map(_OUT.fullmatch, keys) if match)


def is_key(key: str) -> bool:
    """Whether ``key`` is one of these."""
    is_early_stop = re.fullmatch(rf"{EARLY_STOPS}{layout.TEN_DIGITS}\.json", key)
    return key in (END, SCALE) or bool(_STOP.fullmatch(key) or _OUT.fullmatch(key) or is_early_stop)
