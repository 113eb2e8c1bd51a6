"""Holds the closer's parameters and outer state for each fragment, and loads them on demand."""

from dataclasses import dataclass, replace

from gradientmail.algorithm.outer import FragmentState
from gradientmail.backend.base import Backend
from gradientmail.context import Context
from gradientmail.errors import PayloadCorrupt
from gradientmail.events import MomentumLost
from gradientmail.exchange.exchange import REPAIR
from gradientmail.exchange.payload import CACHE_LINE, PayloadLayout
from gradientmail.exchange.records import Ref, RoundRecord
from gradientmail.exchange.sealing import Payload
from gradientmail.mailbox.download import Download
from gradientmail.memory.scratch import Scratch
from gradientmail.run import Fragment, payload_arrays


@dataclass(frozen=True, slots=True)
class Held:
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


class Holding:
    """The closer's state of each fragment, read when it is needed. Used on the loop's thread.

    It holds only payloads that the newest records refer to, so any node can take over after any
    commit.
    """

    def __init__(self, node: Context) -> None:
        self._node = node
        self._held: dict[int, Held] = {}
        self._damaged: set[int] = set()
        """Rounds whose outer state failed to load. If it fails again, the momentum is reset."""

    def put(self, fragment: int, held: Held) -> None:
        """Hold what this node has committed."""
        self._held[fragment] = held

    def pop(self, fragment: int) -> Held:
        """Remove and return the fragment's state, which ``read`` has loaded."""
        return self._held.pop(fragment)

    def clear(self) -> None:
        """Release everything."""
        self._held.clear()
        if self._node.scratch is not None:
            self._node.scratch.trim()

    async def read(self, number: int) -> bool:
        """Load the state for round ``number``, from the scratch folder or the mailbox if needed.

        If reading fails and the round is already committed, returns False instead of raising: a
        sweep may have deleted the previous version.
        """
        fragment = self._node.run.fragments[self._node.run.schedule.fragment(number)]
        record = self._node.watch.progress.newest(fragment.index)
        scratch = self._node.scratch
        if scratch is not None:
            await self._turn_to(fragment, scratch)
        held = self._held.get(fragment.index)
        try:
            if held is None or held.version != (0 if record is None else record.version):
                held = self._held[fragment.index] = await self._read(record, fragment, number)
        except PayloadCorrupt:
            await self._node.watch.progress.read_next()
            if self._node.watch.progress.next_round == number:
                raise
            return False
        if scratch is not None and not (held.spare or (held.outer and held.outer.sole)):
            file = await scratch.blank(fragment.outer.nbytes + CACHE_LINE)
            if file is not None:
                spare = fragment.outer.blank(lambda nbytes: file[:nbytes])
                self._held[fragment.index] = replace(held, spare=spare)
        return True

    async def _turn_to(self, fragment: Fragment, scratch: Scratch) -> None:
        """Move the outer state of all other fragments into files, and page in this one's.

        State that cannot be written to the folder or read back is dropped. The mailbox has a copy.
        """
        for index, held in tuple(self._held.items()):
            if held.outer is None:
                continue
            if index == fragment.index:
                kept = await scratch.page_in(held.outer.buffer, write=True)
            else:
                kept = await scratch.set_aside(held.outer)
            if not kept:
                self._node.exchange.forget(held.outer)
                del self._held[index]

    async def _read(self, record: RoundRecord | None, fragment: Fragment, number: int) -> Held:
        if record is None:
            init = self._node.run.manifest.init[fragment.index]
            return Held(0, await self._payload(init, fragment.theta), None)
        theta = await self._payload(record.theta, fragment.theta)
        try:
            outer = await self._payload(record.outer, fragment.outer)
        except PayloadCorrupt as error:
            # The parameters are intact, so the run goes on, without this momentum.
            if record.round not in self._damaged:
                self._damaged.add(record.round)
                raise
            self._node.announce(
                MomentumLost(round=number, fragment=fragment.index, error=str(error))
            )
            return Held(record.version, theta, None)
        return Held(record.version, theta, outer)

    async def _payload(self, ref: Ref, payload_layout: PayloadLayout) -> Payload:
        try:
            download = Download(None if self._node.scratch is None else self._node.scratch.take)
            payload = await self._node.exchange.fetch(ref, payload_layout, download)
        except PayloadCorrupt as error:
            raise PayloadCorrupt(f"{error}. {REPAIR}") from None
        if payload is None:
            raise PayloadCorrupt(f"{ref.key} is missing from the mailbox. {REPAIR}")
        return payload
