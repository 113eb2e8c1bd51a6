"""Decides where a node keeps the tensors that it uploads, downloads and merges (the payloads).

``Memory`` keeps them in RAM. A subclass may save RAM by putting them into files. No method raises
if a disk fails: the payload then stays in RAM.
"""

from gradientmail.core.exchange.sealing import Payload
from gradientmail.utils.buffers import Take

HELD_BYTES = 16 * 2**20
"""The aggregator may always hold this many bytes of pseudo-gradients in RAM."""
DOWNLOADS = 4
"""A joining node downloads up to this many fragments at a time."""


def deltas_in_memory(delta: float, fp32: float) -> tuple[int, int]:
    """How many of a round's deltas the aggregator holds in RAM, and how many it downloads at once.

    It holds two, or as many as fit into 16 MiB or a float32 fragment. It sets the rest aside.
    ``delta`` is the bytes of one pseudo-gradient, and ``fp32`` those of its fragment in float32.
    """
    held = max(int(max(HELD_BYTES, fp32) // max(delta, 1)), 2)
    return held, min(held // 2, 32)


class Memory:
    """Provides the buffers for a node's payloads, in RAM.

    All methods except ``take`` run on the background thread.
    """

    def __init__(self, take: Take) -> None:
        self._take = take

    def take(self, nbytes: int) -> memoryview:
        """A buffer for the work of one round. This may block, so call it from a worker thread."""
        return self._take(nbytes)

    async def blank(self, nbytes: int) -> memoryview | None:
        """Return a buffer to keep for many rounds, or None if the caller should use ``take``."""
        del nbytes
        return None

    async def set_aside(self, payload: Payload) -> bool:
        """Let a payload leave RAM until it is needed again. Return False if a disk has failed.

        The payload may get another ``buffer``. Views of the old one stay valid.
        """
        del payload
        return True

    async def page_in(self, buffer: memoryview, *, write: bool = False) -> bool:
        """Bring a buffer that was set aside back into RAM. After False, it must not be used."""
        del buffer, write
        return True

    async def copy(self, buffer: memoryview) -> memoryview:
        """Return the same bytes in a buffer that may leave RAM, which can be ``buffer`` itself."""
        return buffer

    def trim(self) -> None:
        """Free the unused buffers that ``take`` keeps for reuse."""
