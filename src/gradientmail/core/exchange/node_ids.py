"""Makes and checks the ids of nodes, which users and the wire format call ``learner_id``."""

import hashlib
import os
import re
import socket
from functools import cache

NODE_ID = re.compile(r"[a-z0-9-]{1,64}")
_PLAIN_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}")
_MERGER = "merge--"


def is_learner_id(text: str) -> bool:
    """Whether ``text`` is 1 to 64 of ``a-z``, ``0-9`` and ``-``."""
    return NODE_ID.fullmatch(text) is not None


def check_learner_id(learner: str) -> str:
    """Return ``learner`` if it is 1 to 64 of ``a-z``, ``0-9`` and ``-``, else ``ValueError``."""
    if not isinstance(learner, str):
        raise ValueError(f"learner_id {learner!r} is not a string of a-z, 0-9 and '-'")  # noqa: TRY004
    if not is_learner_id(learner):
        raise ValueError(
            f"learner_id {learner!r} is not 1 to 64 characters of a-z, 0-9 and '-'; choose another"
        )
    return learner


def learner_id_of(name: str | int) -> str:
    """Return the id for a name that a user has given, such as a host name or a task's id.

    ``Node1.local`` becomes ``node1-local``. A name that is longer than an id, or has more unusual
    characters, also gets a hash, so that it stays distinct. Raises ``ValueError`` if it is empty.
    """
    if not isinstance(name, str | int) or isinstance(name, bool) or name == "":
        raise ValueError(f"a node's name (learner_id) must be a string or a number, not {name!r}")
    text = str(name)
    learner = re.sub(r"[^a-z0-9]", "-", text.lower())
    if _PLAIN_NAME.fullmatch(text):
        return learner
    digest = hashlib.sha256(os.fsencode(text)).hexdigest()[:8]
    return f"{learner[:55].strip('-') or 'node'}-{digest}"


def merger_id() -> str:
    """Return a new id for a node that merges rounds but does not train, as its prefix shows."""
    return f"{_MERGER}{_random_digits()}"


def is_merger(learner: str) -> bool:
    """Whether ``learner`` is the id of a node that only merges rounds."""
    return learner.startswith(_MERGER)


def default_learner_id() -> str:
    """An id for this process: the sanitized host name, eight random digits, the process id."""
    process = f"{_random_digits()}-{os.getpid()}"
    host = re.sub(r"[^a-z0-9]+", "-", socket.gethostname().lower())
    host = host[: 64 - len(process) - 1].strip("-") or "node"
    return check_learner_id(f"{host}-{process}")


def are_unnamed_on_one_host(one: str, other: str) -> bool:
    """Whether both ids are default ones of one host, so that one node may have had both."""
    first, second = (re.fullmatch(r"(.+)-[0-9a-f]{8}-\d+", each) for each in (one, other))
    return bool(first and second and first[1] == second[1])


@cache
def _random_digits() -> str:
    """Random digits, since processes in two containers may share host name and process id."""
    return os.urandom(4).hex()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_random_digits.cache_clear)
