"""Holds a node's newest committed parameters of each fragment, and fetches newer ones."""

import asyncio
from collections.abc import Callable, Sequence

from gradientmail.algorithm.outer import apply_update
from gradientmail.backend.base import Backend
from gradientmail.clock import Offload
from gradientmail.errors import PayloadCorrupt
from gradientmail.events import Event, TaskFailed
from gradientmail.events.reporting import in_words
from gradientmail.exchange.exchange import REPAIR, Exchange
from gradientmail.exchange.records import RoundRecord
from gradientmail.exchange.sealing import Payload
from gradientmail.run import Fragment, Run, arrays_over, payload_arrays


class Versions:
    """The one store of committed parameters, for the learner's commits and the closer's steps.

    Used on the loop's thread.
    """

    def __init__(
        self,
        run: Run,
        newest: Sequence[tuple[int, Payload]],
        *,
        exchange: Exchange,
        backend: Backend,
        offload: Offload,
        announce: Callable[[Event], None],
    ) -> None:
        """``newest`` holds the number and the parameters of a version of each fragment."""
        self._run, self._exchange, self._backend = run, exchange, backend
        self._offload, self._announce = offload, announce
        self._newest = list(newest)
        self._reading = [asyncio.Lock() for _ in newest]

    def held(self, fragment: int) -> Payload:
        """The newest parameters of a fragment that this node has."""
        return self._newest[fragment][1]

    def put(self, record: RoundRecord, theta: Payload) -> None:
        """Hold the parameters of a commit, unless a newer one is held."""
        if record.version > self._newest[record.fragment][0]:
            self._newest[record.fragment] = record.version, theta

    def clear(self) -> None:
        """Release all versions. No other method works afterwards."""
        self._newest.clear()

    async def read(self, record: RoundRecord) -> Payload | None:
        """Return a commit's parameters, and hold them.

        If they are not in memory, they are rebuilt from the commit's update where possible, and
        otherwise downloaded. Returns None if a newer commit has replaced them. If they are damaged,
        or missing without a newer commit, raises ``PayloadCorrupt`` with their key.
        """
        fragment, exchange = self._run.fragments[record.fragment], self._exchange
        async with self._reading[fragment.index]:
            theta = (
                exchange.held(record.theta)
                or await self._rebuilt(fragment, record)
                or await exchange.fetch(record.theta, fragment.theta)
            )
            if theta is not None:
                self.put(record, theta)
            elif await exchange.round(record.round + len(self._run.fragments)) is None:
                raise PayloadCorrupt(f"{record.theta.key} is missing from the mailbox. {REPAIR}")
        return theta

    async def _rebuilt(self, fragment: Fragment, record: RoundRecord) -> Payload | None:
        """``Θ_old + update`` if that gives the committed bytes, else None."""
        number, base = self._newest[fragment.index]
        if record.update is None or fragment.update is None or number != record.version - 1:
            return None
        try:
            update = await self._exchange.fetch(record.update.payload, fragment.update)
        except PayloadCorrupt as error:
            self._announce(TaskFailed(task="fetch", error=in_words(error), round=record.round))
            return None
        if update is None:
            return None
        buffer = await self._offload(self._sum, fragment, base, update)
        if await self._exchange.sha256(buffer) != record.update.theta_digest:
            return None
        return self._exchange.hold(record.theta, buffer, fragment.theta)

    def _sum(self, fragment: Fragment, base: Payload, update: Payload) -> memoryview:
        backend, take = self._backend, self._exchange.take
        buffer = fragment.theta.blank(take)
        apply_update(
            backend,
            fragment.specs,
            payload_arrays(backend, base),
            payload_arrays(backend, update),
            self._run.algorithm.commit_dtype,
            arrays_over(backend, buffer, fragment.theta),
            take,
        )
        return buffer
