"""Broadcasts the queue units or data positions that a node's first rank claims to its other ranks.

A queue's threads run concurrently with training, so they use the process group's key-value store
instead of collective calls.
"""

import hashlib
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import suppress
from itertools import count, repeat

from gradientmail.session.ranks.link import Link
from gradientmail.session.ranks.rendezvous import turns

POLL_SECONDS = 0.01
END = "/"
"""The leader posts this after a queue's last unit. No unit has this id."""


class StoreBroadcast:
    """Broadcasts strings from a node's first rank through a ``torch.distributed`` store.

    The first rank posts them under numbered keys, and the other ranks poll for those keys.
    """

    def __init__(self, link: Link) -> None:
        self._link = link
        self.ranks = len(link.members.ranks)
        self._opened = Counter[str]()

    def share(
        self, ids: Iterable[str], claimed: Iterator[str], has_ended: Callable[[], bool]
    ) -> Generator[str]:
        """Yield on every rank the units that the leader has ``claimed`` from the queue ``ids``."""
        digest = hashlib.sha256(END.join(sorted(ids)).encode()).hexdigest()[:16]
        self._opened[digest] += 1
        prefix = f"queue/{digest}/{self._opened[digest]}"
        # Not a generator, which the garbage collector could close before ``_post`` has ended.
        keys = map((prefix + "/{}").format, count())
        if self._link.is_leader:
            return self._post(keys, claimed)
        return self._read(keys, has_ended)

    def _post(self, keys: Iterator[str], claimed: Iterator[str]) -> Generator[str]:
        self._link.members.store.set(next(keys), "open")
        try:
            for unit in claimed:
                self._link.members.store.set(next(keys), unit)
                yield unit
        finally:
            with suppress(RuntimeError):  # the process that served the store has ended
                self._link.members.store.set(next(keys), END)

    def _read(self, keys: Iterator[str], has_ended: Callable[[], bool]) -> Generator[str]:
        link = self._link

        def read(waiting: Iterator[None]) -> str:
            key = next(keys)
            for _ in waiting:
                if has_ended():
                    break
                link.check()
                store = link.members.store
                if store.check([key]):
                    return store.get(key).decode()
                time.sleep(POLL_SECONDS)
            return END

        opening = f"rank {link.members.ranks[0]} to open the same shared_queue or loader"
        read(turns(POLL_SECONDS, link.members.timeout, opening))
        while (unit := read(repeat(None))) != END:
            yield unit
