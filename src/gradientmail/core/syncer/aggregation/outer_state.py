"""Holds the outer optimizer's state of each fragment on the aggregator, and loads it on demand."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from gradientmail.core.algorithm.outer import FragmentState
from gradientmail.core.exchange.exchange import REPAIR
from gradientmail.core.exchange.payload import CACHE_LINE
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.run import Fragment
from gradientmail.core.syncer.context import Context
from gradientmail.errors import PayloadCorrupt
from gradientmail.events import MomentumLost, MomentumReset
from gradientmail.mailbox.download import Download


@dataclass(frozen=True, slots=True)
class CommittedState:
    """What an outer step starts from: a fragment's last commit, and the outer optimizer's state."""

    version: int
    theta: Payload
    outer: Payload | None
    """The outer optimizer's state; None before the first commit, or if it was lost.

    Without it, the momentum is zero, and the outer step starts from ``theta`` instead of an
    unrounded fp32 copy (the master).
    """
    spare: memoryview | None = None
    """A buffer for the next outer state, if ``outer`` cannot be overwritten."""

    def tensors(self, fragment: Fragment) -> FragmentState:
        """The tensors that the outer step reads."""
        outer = {} if self.outer is None else fragment.outer_in(self.outer)
        return FragmentState(fragment.theta_in(self.theta), outer)


class OuterStateCache:
    """The aggregator's cache of each fragment's outer state: its momentum and master weights.

    It downloads what another aggregator has stored, as after a takeover. Used on the background
    thread.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._is_stored = "outer" in context.run.storage.stored
        """Whether the mailbox has the outer state. If not, this cache has the only copy."""
        self._outers: dict[int, Payload] = {}
        """By fragment, the outer state of this node's last commit."""
        self._loading: asyncio.Future[bool] | None = None
        self._ready: tuple[int, CommittedState] | None = None
        """The fragment that was loaded last, and its state."""
        self._reported_until = 0
        self._damaged: set[int] = set()
        """Rounds whose outer state failed to load. If it fails again, the momentum is reset."""

    def put(self, record: RoundRecord, theta: Payload, outer: Payload) -> None:
        """Hold the parameters and the outer state that this node has committed."""
        self._context.versions.put(record, theta)
        self._outers[record.fragment] = outer

    def pop(self) -> CommittedState:
        """Remove and return the state that ``loading`` has loaded. The caller may overwrite it."""
        if self._ready is None:
            raise RuntimeError("no state is loaded")
        fragment, state = self._ready
        self._ready = None
        self._outers.pop(fragment, None)
        return state

    def clear(self) -> None:
        """Release the outer state of all fragments, and the buffers kept for merging."""
        self._outers.clear()
        self._loading = None
        self._ready = None
        self._context.memory.trim()

    @asynccontextmanager
    async def loading(self, round_number: int) -> AsyncGenerator[None]:
        """Load the state for a round in the background, until the block ends."""
        loading = asyncio.ensure_future(self._load(round_number))
        self._loading = loading
        try:
            yield
        finally:
            self._loading = None
            loading.cancel()
            await asyncio.gather(loading, return_exceptions=True)
            del loading  # break the cycle from its error to this frame

    async def is_loaded(self) -> bool:
        """Wait until ``pop`` has a state. Return False if another node has committed the round."""
        return self._loading is not None and await self._loading

    async def _load(self, round_number: int) -> bool:
        context = self._context
        fragment = context.run.fragments[context.run.schedule.fragment(round_number)]
        record = context.poller.commit_log.newest(fragment.index)
        self._ready = None
        await self._page_in_only(fragment)
        try:
            if record is None:
                theta = context.versions.held(fragment.index)
                outer = None
            else:
                theta = await context.versions.read(record)
                outer = await self._outer(record, fragment) if theta else None
        except PayloadCorrupt:
            await context.poller.commit_log.read_next()
            if context.poller.next_round == round_number:
                raise
            return False
        if theta is None:
            await context.poller.commit_log.read_next()
            return False
        spare = None if outer and outer.is_exclusive else await self._spare(fragment)
        version = record.version if record else 0
        self._ready = fragment.index, CommittedState(version, theta, outer, spare)
        return True

    async def _outer(self, record: RoundRecord, fragment: Fragment) -> Payload | None:
        """Load a commit's outer state. After two failures, the run continues without it."""
        context = self._context
        download = Download(context.memory.take)
        try:
            outer = await context.payloads.fetch(record.outer, fragment.outer, download)
            if outer is None and self._is_stored:
                raise PayloadCorrupt(f"{record.outer.key} is missing from the mailbox. {REPAIR}")
        except PayloadCorrupt as error:
            if record.round not in self._damaged:
                self._damaged.add(record.round)
                raise
            round_number = record.round + len(context.run.fragments)
            context.emit(
                MomentumLost(round=round_number, fragment=fragment.index, error=str(error))
            )
            return None
        open_round = context.poller.next_round
        if outer is None and open_round >= self._reported_until:  # once for all fragments
            self._reported_until = open_round + len(context.run.fragments)
            context.emit(MomentumReset(round=open_round))
        return outer

    async def _spare(self, fragment: Fragment) -> memoryview | None:
        """Return a long-lived buffer for the next outer state, if the node's memory has one."""
        buffer = await self._context.memory.blank(fragment.outer.nbytes + CACHE_LINE)
        return None if buffer is None else fragment.outer.blank(lambda nbytes: buffer[:nbytes])

    async def _page_in_only(self, fragment: Fragment) -> None:
        """Set the outer state of all other fragments aside, and page in this one's.

        State that cannot be read back is dropped. If it cannot be written, it is dropped only if
        the mailbox has a copy.
        """
        memory = self._context.memory
        for index, outer in tuple(self._outers.items()):
            if index == fragment.index:
                stays = await memory.page_in(outer.buffer, write=True)
            else:
                stays = await memory.set_aside(outer) or not self._is_stored
            if not stays:
                self._context.payloads.forget(outer)
                del self._outers[index]
