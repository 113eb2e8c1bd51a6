"""Holds a node's newest committed version of each fragment, and fetches newer ones."""

from collections.abc import Sequence

from gradientmail.algorithm.outer import apply_update
from gradientmail.context import Context
from gradientmail.errors import PayloadCorrupt
from gradientmail.events import TaskFailed
from gradientmail.events.reporting import in_words
from gradientmail.exchange.exchange import REPAIR
from gradientmail.exchange.records import RoundRecord, Update
from gradientmail.exchange.sealing import Payload
from gradientmail.handoff import Version
from gradientmail.run import Fragment, arrays_over, payload_arrays


class Versions:
    """Holds each fragment's newest version, to which the next commit's update can be added.

    Used on the loop's thread.
    """

    def __init__(self, node: Context, versions: Sequence[Version]) -> None:
        """``versions`` are the commits that the model holds."""
        self._node = node
        self._newest = list(versions)

    def put(self, fragment: int, version: Version) -> None:
        """Replace the version of a fragment with a newer one."""
        self._newest[fragment] = version

    async def set_aside(self, version: Version) -> None:
        """Move a version into the scratch folder, if the node has one."""
        node = self._node
        if node.scratch is not None and await node.scratch.set_aside(version.payload):
            version.arrays.update(await node.offload(payload_arrays, node.backend, version.payload))

    def clear(self) -> None:
        """Release all versions. No other method works afterwards."""
        self._newest.clear()

    async def theta(self, record: RoundRecord) -> Payload | None:
        """Return a commit's parameters.

        If they are not in memory, they are rebuilt from the commit's update where possible, and
        otherwise downloaded. Returns None if they were deleted because a newer commit has replaced
        them. If they cannot be read, or are missing without a newer commit, raises
        ``PayloadCorrupt`` with their key.
        """
        fragment = self._node.run.fragments[record.fragment]
        held = self._node.exchange.held(record.theta)
        if held is not None:
            return held
        base = self._newest[record.fragment]
        if record.update is not None and base.number == record.version - 1:
            rebuilt = await self._rebuild(fragment, base, record, record.update)
            if rebuilt is not None:
                return rebuilt
        payload = await self._node.exchange.fetch(record.theta, fragment.theta)
        if payload is None:
            successor = await self._node.exchange.round(
                record.round + len(self._node.run.fragments)
            )
            if successor is None:
                raise PayloadCorrupt(f"{record.theta.key} is missing from the mailbox. {REPAIR}")
        return payload

    async def _rebuild(
        self, fragment: Fragment, base: Version, record: RoundRecord, update: Update
    ) -> Payload | None:
        """``Θ_old + update`` if that gives the committed bytes, else None."""
        if fragment.update is None:
            return None
        try:
            payload = await self._node.exchange.fetch(update.payload, fragment.update)
        except PayloadCorrupt as error:
            self._node.announce(TaskFailed(task="fetch", error=in_words(error), round=record.round))
            return None
        if payload is None:
            return None
        buffer = await self._node.offload(self._add_update, fragment, base, payload)
        if await self._node.exchange.sha256(buffer) != update.theta_digest:
            return None
        return self._node.exchange.hold(record.theta, buffer, fragment.theta)

    def _add_update(self, fragment: Fragment, base: Version, update: Payload) -> memoryview:
        buffer = fragment.theta.blank(self._node.exchange.take)
        apply_update(
            self._node.backend,
            fragment.specs,
            base.arrays,
            payload_arrays(self._node.backend, update),
            self._node.run.algorithm.commit_dtype,
            arrays_over(self._node.backend, buffer, fragment.theta),
            self._node.exchange.take,
        )
        return buffer
