"""Reads a committed version of a fragment, either in full or as an older version plus updates.

An update makes the next version from the one before. Every node computes the same bytes, and checks
them against the record's digest.
"""

from dataclasses import dataclass

from gradientmail.arithmetic.device import Device
from gradientmail.core.algorithm.outer import apply_update
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.payload import PayloadLayout
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.records import Ref, RoundRecord
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer
from gradientmail.core.run import Fragment, Run
from gradientmail.errors import PayloadCorrupt
from gradientmail.mailbox.download import Download
from gradientmail.utils.clock import Offload


class Missing(PayloadCorrupt):
    """A commit's payload is not in the mailbox, perhaps because garbage collection deleted it."""

    def __init__(self, key: str) -> None:
        super().__init__(f"{key} is missing from the mailbox")


@dataclass(frozen=True, slots=True)
class CommitReader:
    """Reads a commit's parameters from the mailbox, adding up updates where it must.

    Each method raises ``Missing``, or ``PayloadCorrupt`` with the key of a damaged object.
    """

    run: Run
    exchange: Exchange
    payloads: PayloadCache
    device: Device
    offload: Offload

    async def read(
        self, fragment: Fragment, record: RoundRecord | None, download: Download | None = None
    ) -> Payload:
        """The parameters that ``record`` committed; without one, the initial parameters."""
        try:
            return await self._read_from_base(fragment, record, download)
        except Missing:  # the parameters may have been stored later, in place of the updates
            theta = None
            if record and self.run.storage.base(record) < record.version:
                theta = await self.payloads.fetch_surely(record.theta, fragment.theta)
            if theta is None:
                raise
            return theta

    async def _read_from_base(
        self, fragment: Fragment, record: RoundRecord | None, download: Download | None
    ) -> Payload:
        """Download the last version that the record knows to be stored, and add the updates."""
        base = record
        stored = self.run.storage.base(record) if record else 0
        if record and stored < record.version:
            base = await self._record(fragment, stored) if stored else None
        ref = self.run.manifest.init[fragment.index] if base is None else base.theta
        if record is None or base is record:
            return await self._fetch(ref, fragment.theta, download)
        theta = self._fetch(ref, fragment.theta, download)  # only ``advance`` holds the payload
        return await self.advance(record, stored, await theta)

    async def advance(self, record: RoundRecord, version: int, theta: Payload) -> Payload:
        """Add the later updates to ``theta`` of an older ``version``, up to that of ``record``."""
        fragment = self.run.fragments[record.fragment]
        for later in range(version + 1, record.version + 1):
            commit = record if later == record.version else await self._record(fragment, later)
            if commit.update is None or fragment.update is None:
                raise PayloadCorrupt(f"{commit.key} names no update")
            update = await self._fetch(commit.update.payload, fragment.update)
            buffer = await self.offload(self._sum, fragment, theta, update)
            theta = Payload(commit.theta, buffer, fragment.theta.slots)
        if (
            not record.update
            or await self.payloads.sha256(theta.buffer) != record.update.theta_digest
        ):
            raise PayloadCorrupt(f"the updates do not lead to the parameters of {record.key}")
        return self.payloads.hold(record.theta, theta.buffer, fragment.theta)

    async def _record(self, fragment: Fragment, version: int) -> RoundRecord:
        round_number = self.run.schedule.round_of(fragment.index, version)
        record = await self.exchange.readable_round(round_number)
        if record is None:
            raise PayloadCorrupt(f"{layout.round_key(round_number)} is missing or damaged")
        return record

    async def _fetch(
        self, ref: Ref, payload_layout: PayloadLayout, download: Download | None = None
    ) -> Payload:
        payload = await self.payloads.fetch_surely(ref, payload_layout, download)
        if payload is None:
            raise Missing(ref.key)
        return payload

    def _sum(self, fragment: Fragment, base: Payload, update: Payload) -> memoryview:
        new = PayloadBuffer(fragment.theta.blank(self.payloads.take), fragment.theta)
        theta = fragment.theta_in(base)
        out = fragment.theta_in(new)
        apply_update(self.device, fragment.specs, theta, fragment.update_in(update), out)
        return new.buffer
