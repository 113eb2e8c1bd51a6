"""The keys of a job's description, of its marks, and of a fork's draft."""

import re

from gradientmail.core.exchange import layout

JOBS = "starts/jobs/"
SETTINGS = "starts/settings/"
FORK_DRAFT = "starts/fork.json"
_REVISION = re.compile(rf"{JOBS}[0-9a-f]{{16}}/{layout.TEN_DIGITS}\.json")


def job_prefix(run_id: str) -> str:
    """The prefix of the revisions of a job's description."""
    return f"{JOBS}{run_id}/"


def job_key(run_id: str, revision: int) -> str:
    """The key of one revision of a job's description."""
    return f"{job_prefix(run_id)}{layout.ten_digits(revision, 'revision')}.json"


def job_mark_key(run_id: str, mark: str) -> str:
    """The key of an empty object that records a fact about a job."""
    return f"{job_prefix(run_id)}marks/{mark}"


def parse_job_key(key: str) -> int | None:
    """The number of a revision of a job's description."""
    match = _REVISION.fullmatch(key)
    return match and int(match[1])


def is_key(key: str) -> bool:
    """Whether ``key`` is one of these."""
    marks = rf"{JOBS}[0-9a-f]{{16}}/marks/[0-9a-z-]+"
    others = rf"{marks}|{JOBS}[0-9a-f]{{32}}|{SETTINGS}[0-9a-f]{{12}}\.json"
    return key == FORK_DRAFT or bool(_REVISION.fullmatch(key) or re.fullmatch(others, key))
