"""The keys of the main node's terms."""

import re

from gradientmail.core.exchange import layout

MAIN = "main/"
_MAIN = re.compile(rf"{MAIN}[0-9a-f]{{16}}/{layout.TEN_DIGITS}\.json")


def main_prefix(run_id: str) -> str:
    """The prefix of the terms of a run's main node."""
    return f"{MAIN}{run_id}/"


def main_key(run_id: str, term: int) -> str:
    """The key that names the run's main node in one term."""
    return f"{main_prefix(run_id)}{layout.ten_digits(term, 'term')}.json"


def parse_main_key(key: str) -> int | None:
    """The number of a main node's term."""
    match = _MAIN.fullmatch(key)
    return match and int(match[1])


def is_key(key: str) -> bool:
    """Whether ``key`` is one of these."""
    return parse_main_key(key) is not None
