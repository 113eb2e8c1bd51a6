"""The keys of departure records and of the journal."""

import re
from typing import NamedTuple

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.node_ids import check_learner_id

DEPARTURES = "departures/"
JOURNAL = "journal/"
_DEPARTURE = re.compile(
    rf"{DEPARTURES}{layout.TEN_DIGITS}\.{layout.LEARNER}\.([0-9a-f]{{16}})\.([a-z]{{1,16}})\.json"
)
_ENTRY = re.compile(
    rf"{JOURNAL}[0-9a-f]{{16}}/{layout.TEN_DIGITS}\.{layout.TEN_DIGITS}\.{layout.LEARNER}\.([a-z]{{1,16}})"
    r"(?:\.([0-9a-f]{16}))?\.json"
)


class DepartureKey(NamedTuple):
    """The parts of the key of a departure record, which says why a node has left the run."""

    round: int
    learner: str
    token: str
    reason: str


def departure_key(name: DepartureKey) -> str:
    """The key of a node's departure."""
    number = layout.ten_digits(name.round, "round")
    return f"{DEPARTURES}{number}.{check_learner_id(name.learner)}.{name.token}.{name.reason}.json"


def parse_departure_key(key: str) -> DepartureKey | None:
    """The parts of a departure's key."""
    match = _DEPARTURE.fullmatch(key)
    return DepartureKey(int(match[1]), match[2], match[3], match[4]) if match else None


class JournalKey(NamedTuple):
    """The parts of the key of a journal entry. ``node_histories.py`` explains the kinds."""

    round: int
    number: int
    learner: str
    kind: str
    token: str = ""


def journal_prefix(run_id: str) -> str:
    """The prefix of a run's journal."""
    return f"{JOURNAL}{run_id}/"


def journal_key(run_id: str, entry: JournalKey) -> str:
    """The key of an entry in a run's journal."""
    numbers = layout.ten_digits(entry.round, "round"), layout.ten_digits(entry.number, "number")
    parts = (*numbers, check_learner_id(entry.learner), entry.kind, entry.token, "json")
    return journal_prefix(run_id) + ".".join(filter(None, parts))


def parse_journal_key(key: str) -> JournalKey | None:
    """The parts of a journal entry's key."""
    match = _ENTRY.fullmatch(key)
    return match and JournalKey(int(match[1]), int(match[2]), match[3], match[4], match[5] or "")


def is_key(key: str) -> bool:
    """Whether ``key`` is one of these."""
    return bool(_DEPARTURE.fullmatch(key) or _ENTRY.fullmatch(key))
