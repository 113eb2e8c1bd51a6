"""Reads the objects that earlier releases have left in a mailbox."""

import re
from fractions import Fraction
from typing import Any

GATES = "gates/"
"""Releases 0.7.0 to 0.10.0 ended a run by shutting the *gate* of its next round."""
PACE = ("since", "round", "step", "trained", "per_step")
SHUT_GATE = b'{"shut":true}'


def is_gate(key: str) -> bool:
    """Whether ``key`` is that of a round's gate."""
    return re.fullmatch(rf"{GATES}[0-9]{{10}}\.json", key) is not None


def gate_key(round_number: int) -> str:
    """The key that holds ``SHUT_GATE`` if the run has ended before this round."""
    return f"{GATES}{round_number:010d}.json"


def round_record(members: Any) -> Any:
    """Translate the JSON of a round. In 0.4.0, its time to a quorum could be negative."""
    if isinstance(members, dict) and "format" not in members:
        for holder, name in ((members, "quorum_seconds"), (members.get("estimates"), "quorum")):
            if isinstance(holder, dict) and type(holder.get(name)) is float:
                holder[name] = max(holder[name], 0.0)
    return members


def cursor(members: Any) -> Any:
    """Translate the JSON of a cursor. Up to 0.10.0, a grant has the fields of ``grants.py``."""
    grants = members.get("grants") if isinstance(members, dict) else None
    for grant in grants if isinstance(grants, list) else ():
        if isinstance(grant, dict) and "per_step" in grant:
            grant["pace"] = {name: grant.get(name) for name in PACE}
    return members


def scale(stored: Fraction, *, has_steps: bool) -> Fraction | None:
    """Return the scale of a trainer's run. One of 0.5.0 has stored none, and counts one to one."""
    return stored or (Fraction(1) if has_steps else None)


def finishing_round(data: bytes, newest: int) -> int:
    """Return the round that holds a finished unit of a queue. 0.2.0 has noted none."""
    return int(data) if data.removeprefix(b"-").isdigit() else newest
