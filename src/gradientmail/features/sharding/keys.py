"""The keys of the catalog of data sets, of their cursors, and of claims on seeds."""

import re

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.node_ids import NODE_ID, check_learner_id

SEEDS = "seeds/"
CURSORS = "cursors/"
CATALOG = "cursors/catalog/"
_SEED = re.compile(rf"{SEEDS}(0|[1-9][0-9]{{0,18}})/({NODE_ID.pattern})")
_CURSOR = re.compile(rf"{CURSORS}([0-9a-f]{{32}})/(chain|past)/{layout.TEN_DIGITS}\.json")


def seed_key(seed: int, learner: str) -> str:
    """The key by which ``learner`` says that it has taken a checkpoint's ``seed``."""
    return f"{SEEDS}{seed}/{check_learner_id(learner)}"


def parse_seed_key(key: str) -> tuple[int, str] | None:
    """The seed and the node in a seed's key."""
    match = _SEED.fullmatch(key)
    return (int(match[1]), match[2]) if match else None


def catalog_key(slot: int) -> str:
    """The key of an entry in the run's list of data."""
    return f"{CATALOG}{slot:04d}.json"


def cursor_prefix(name: str, kind: str = "chain") -> str:
    """The prefix of the ``"chain"`` of the data set ``name``, or of its ``"past"`` records."""
    return f"{CURSORS}{name}/{kind}/"


def cursor_key(name: str, number: int, kind: str = "chain") -> str:
    """The key of a record in the ``"chain"``, or of a ``"past"`` one from round ``number``."""
    return f"{cursor_prefix(name, kind)}{number:010d}.json"


def parse_cursor_key(key: str) -> tuple[str, str, int] | None:
    """The data set's name, the kind and the number in a cursor's key."""
    match = _CURSOR.fullmatch(key)
    return (match[1], match[2], int(match[3])) if match else None


def is_key(key: str) -> bool:
    """Whether ``key`` is one of these."""
    is_entry = re.fullmatch(rf"{CATALOG}[0-9]{{4}}\.json", key)
    return bool(_SEED.fullmatch(key) or _CURSOR.fullmatch(key) or is_entry)
