"""Holds the closer's outer state of each fragment, and loads it on demand."""

from dataclasses import dataclass

from gradientmail.algorithm.outer import FragmentState
from gradientmail.backend.base import Backend
from gradientmail.errors import PayloadCorrupt
from gradientmail.events import MomentumLost, MomentumReset
from gradientmail.exchange.exchange import REPAIR
from gradientmail.exchange.payload import CACHE_LINE
from gradientmail.exchange.records import RoundRecord
from gradientmail.exchange.sealing import Payload
from gradientmail.mailbox.download import Download
from gradientmail.run import Fragment, payload_arrays
from gradientmail.syncer.context import Context
from gradientmail.syncer.scratch.folder import Scratch


@dataclass(frozen=True, slots=True)
class CommittedState:
    """A committed version of a fragment, with its outer state."""

    version: int
    theta: Payload
    outer: Payload | None
    """The outer optimizer's state; None before the first commit, or if it was lost.

    Without it, the momentum is zero, and the outer step starts from ``theta`` instead of an
    unrounded fp32 copy (the master).
    """
    spare: memoryview | None = None
    """A scratch file for the next outer state, if ``outer`` cannot be overwritten."""

    def arrays(self, backend: Backend) -> FragmentState:
        """The arrays that the outer step reads."""
        outer = {} if self.outer is None else payload_arrays(backend, self.outer)
        return FragmentState(payload_arrays(backend, self.theta), outer)


class OuterStateCache:
    """The outer state that the newest records refer to. Used on the loop's thread."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._is_only_copy = "outer" not in context.run.storage.stored
        """True in thin runs, whose mailbox has no copy of the outer state."""
        self._outers: dict[int, Payload] = {}
        """By fragment, the outer state of this node's last commit."""
        self._ready: CommittedState | None = None
        self._reported_until = 0
        self._damaged: set[int] = set()
        """Rounds whose outer state failed to load. If it fails again, the momentum is reset."""

    def put(self, record: RoundRecord, state: CommittedState) -> None:
        """Hold what this node has committed."""
        self._context.versions.put(record, state.theta)
        if state.outer is not None:
            self._outers[record.fragment] = state.outer

    def pop(self, fragment: int) -> CommittedState:
        """Remove and return the fragment's state, which ``read`` has loaded."""
        state = self._ready
        self._ready = None
        self._outers.pop(fragment, None)
        if state is None:
            raise RuntimeError("call read before pop")
        return state

    def clear(self) -> None:
        """Release everything."""
        self._outers.clear()
        self._ready = None
        if self._context.scratch is not None:
            self._context.scratch.trim()

    async def read(self, round_number: int) -> bool:
        """Load the state for a round, from the scratch folder or the mailbox if needed.

        Returns False if the round is committed already, so that a sweep may have deleted the state.
        """
        context = self._context
        fragment = context.run.fragments[context.run.schedule.fragment(round_number)]
        record = context.watch.progress.newest(fragment.index)
        self._ready = None
        if context.scratch is not None:
            await self._turn_to(fragment, context.scratch)
        try:
            if record is None:
                theta = context.versions.held(fragment.index)
                outer = None
            else:
                theta = await context.versions.read(record)
                outer = await self._outer(record, fragment) if theta else None
        except PayloadCorrupt:
            await context.watch.progress.read_next()
            if context.watch.next_round == round_number:
                raise
            return False
        if theta is None:
            await context.watch.progress.read_next()
            return False
        spare = None if outer and outer.is_exclusive else await self._spare(fragment)
        self._ready = CommittedState(record.version if record else 0, theta, outer, spare)
        return True

    async def _outer(self, record: RoundRecord, fragment: Fragment) -> Payload | None:
        """Load a commit's outer state. After two failures, the run goes on without it."""
        context = self._context
        download = Download(None if context.scratch is None else context.scratch.take)
        try:
            outer = await context.exchange.fetch(record.outer, fragment.outer, download)
            if outer is None and not self._is_only_copy:
                raise PayloadCorrupt(f"{record.outer.key} is missing from the mailbox. {REPAIR}")
        except PayloadCorrupt as error:
            if record.round not in self._damaged:
                self._damaged.add(record.round)
                raise
            round_number = record.round + len(context.run.fragments)
            context.announce(
                MomentumLost(round=round_number, fragment=fragment.index, error=str(error))
            )
            return None
        open_round = context.watch.next_round
        if outer is None and open_round >= self._reported_until:  # once for all fragments
            self._reported_until = open_round + len(context.run.fragments)
            context.announce(MomentumReset(round=open_round))
        return outer

    async def _spare(self, fragment: Fragment) -> memoryview | None:
        """A buffer for the next outer state in the scratch folder, if there is one with room."""
        scratch = self._context.scratch
        file = None if scratch is None else await scratch.blank(fragment.outer.nbytes + CACHE_LINE)
        return None if file is None else fragment.outer.blank(lambda nbytes: file[:nbytes])

    async def _turn_to(self, fragment: Fragment, scratch: Scratch) -> None:
        """Move the outer state of all other fragments into files, and page in this one's.

        State that cannot be read back is dropped. If it cannot be written, it is dropped only if
        the mailbox has a copy.
        """
        for index, outer in tuple(self._outers.items()):
            if index == fragment.index:
                kept = await scratch.page_in(outer.buffer, write=True)
            else:
                kept = await scratch.set_aside(outer) or self._is_only_copy
            if not kept:
                self._context.exchange.forget(outer)
                del self._outers[index]
