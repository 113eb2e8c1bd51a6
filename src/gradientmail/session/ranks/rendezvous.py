"""How the ranks of a node find each other, through the store of the default process group.

The store may hold keys of earlier sessions and of processes that ``torchrun`` has replaced. Each
rank but the first therefore posts a random name as its greeting. The first rank chooses a new
prefix for the session's keys, and replies by storing that prefix under each such name. Processes
outside the node take no part.
"""

import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from uuid import uuid4

import torch.distributed as dist

from gradientmail.core.exchange.node_ids import default_learner_id
from gradientmail.events import RankCaution
from gradientmail.events.process import announce_in_process
from gradientmail.utils.open_sessions import process_tag

HINT_SECONDS = 30.0
"""A rank that has waited this many seconds for another logs what it waits for."""
POLL_SECONDS = 0.01
"""Seconds between polls of the store while ranks are missing."""

TOGETHER = (
    "All ranks of a node must make the same calls of Session, step, state_dict, load_state_dict, "
    "close and align, in the same order: give each the same number of batches, and do not close "
    "a session in `finally`"
)


@dataclass(frozen=True, slots=True)
class Members:
    """The result of the rendezvous: a node's ranks, and a key-value store that they share."""

    ranks: list[int]
    """The global ranks of the node's processes, the leader's first."""
    index: int
    """The place of this process in ``ranks``."""
    store: dist.Store
    """A store private to these ranks, initially empty."""
    timeout: float
    """The timeout of the user's process group, in seconds."""
    learner_id: str
    """The node's default name. It is kept in the store, so it survives a restart of the workers."""
    processes: tuple[str, ...] = ()
    """On the leader, the ``process_tag`` of each other rank."""
    on_this_machine: int = 1
    """On the leader, the number of ranks with its host name."""


def default_store() -> dist.Store:
    """Return the key-value store of the default process group."""
    return dist.distributed_c10d._get_default_store()  # noqa: SLF001


def rendezvous(ranks: list[int], group: Any) -> Members:
    """Wait for all ``ranks``; ``TimeoutError`` after the timeout of ``group``."""
    default = default_store()
    store = dist.PrefixStore(f"gradientmail/{'-'.join(map(str, ranks))}", default)
    rank = dist.get_rank()
    timeout = _timeout_of(group)
    learner_id = _learner_id(default, ranks)
    leader, *followers = ranks
    processes: list[str] = []
    hosts = [socket.gethostname()]
    if rank == leader:
        prefix = _welcome(store, followers, timeout)
        for follower in followers:
            process, _, host = store.get(f"{prefix}/here/{follower}").decode().partition(" ")
            processes.append(process)
            hosts.append(host)
    else:
        prefix = _greet(store, leader, timeout)
    return Members(
        ranks=ranks,
        index=ranks.index(rank),
        store=dist.PrefixStore(prefix, store),
        timeout=timeout,
        learner_id=learner_id,
        processes=tuple(processes),
        on_this_machine=hosts.count(socket.gethostname()),
    )


def _learner_id(store: dist.Store, ranks: list[int]) -> str:
    """The name that these ranks had before ``torchrun`` restarted them, or a new one."""
    while dist.is_torchelastic_launched() and isinstance(store, dist.PrefixStore):
        store = store.underlying_store  # each attempt may have a prefix of its own
    key = f"gradientmail/learner/{socket.gethostname()}/{ranks}"
    return store.compare_set(key, "", default_learner_id()).decode()


def _welcome(store: dist.Store, followers: list[int], timeout: float) -> str:
    """Answer the greeting of each follower until it confirms; return the session's prefix."""
    prefix = uuid4().hex
    for _ in turns(POLL_SECONDS, timeout, "the other ranks to join"):
        missing = [rank for rank in followers if not store.check([f"{prefix}/here/{rank}"])]
        if not missing:
            break
        for rank in missing:
            if store.check([f"greeting/{rank}"]):  # it may still be that of an earlier process
                store.set(store.get(f"greeting/{rank}").decode(), prefix)
        time.sleep(POLL_SECONDS)
    store.set(f"{prefix}/complete", "yes")
    return prefix


def _greet(store: dist.Store, leader: int, timeout: float) -> str:
    """Greet the leader, and wait for all ranks; return the session's prefix."""

    def wait_for(key: str, whom: str) -> str:
        for _ in turns(POLL_SECONDS, timeout, f"{whom} to join"):
            if store.check([key]):
                break
            time.sleep(POLL_SECONDS)
        return store.get(key).decode()

    name = uuid4().hex
    rank = dist.get_rank()
    store.set(f"greeting/{rank}", name)
    prefix = wait_for(name, f"rank {leader}")
    store.set(f"{prefix}/here/{rank}", f"{process_tag()} {socket.gethostname()}")
    # Wait for all ranks here, because Ctrl-C cannot end gloo's own wait for them.
    wait_for(f"{prefix}/complete", "the other ranks")
    return prefix


def turns(seconds: float, timeout: float, awaited: str) -> Iterator[None]:
    """Drive a polling loop. The caller must wait ``seconds`` in each turn of the loop.

    After ``HINT_SECONDS`` it warns, and after ``timeout`` it raises ``TimeoutError``. Both
    messages include ``awaited``. It counts turns and reads no clock, so that a job does not time
    out when all its processes are suspended and resumed.
    """
    for turn in range(max(round(timeout / seconds), 1)):
        if turn == round(HINT_SECONDS / seconds):
            detail = (
                f"this rank has waited {HINT_SECONDS:g} s for {awaited}. That is normal while a "
                "rank loads, evaluates or saves"
            )
            announce_in_process(RankCaution(subject="wait", detail=detail, advice=TOGETHER))
        yield
    raise TimeoutError(
        f"waited {timeout:g} s, the group's timeout, for {awaited}. If a rank needs that long for "
        f"its own work, raise the timeout. {TOGETHER}"
    )


def _timeout_of(group: Any) -> float:
    """The group's timeout in seconds, or PyTorch's default if its backend does not show one."""
    with suppress(AttributeError, IndexError, RuntimeError):
        backend = group._get_backend(group._device_types[0])  # noqa: SLF001
        return backend.options._timeout.total_seconds()  # noqa: SLF001
    return dist.constants.default_pg_timeout.total_seconds()
