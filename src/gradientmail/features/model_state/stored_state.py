"""The version of the model's state that a run holds: its payload, and how to download it.

The *state* is whatever training changes in the model, apart from the fragments' tensors. A round's
record names one node's copy of it. ``node/learner/model_state.py`` says which node's.
"""

import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from gradientmail.backend.state import array_over
from gradientmail.core.exchange.exchange import REPAIR, Exchange
from gradientmail.core.exchange.payload import PayloadLayout
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.records import Manifest, RoundRecord, StateRecord
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer
from gradientmail.errors import PayloadCorrupt
from gradientmail.utils.buffers import Take
from gradientmail.utils.schema import NUMPY_NAMES, STATE_DTYPES, Schema, TensorSpec


@dataclass(frozen=True, slots=True, eq=False)
class StoredState:
    """A version of the state in memory. Its values are never modified."""

    record: StateRecord
    payload: Payload
    digests: Mapping[str, int]
    """A hash of each tensor, which shows what a version has changed."""

    @classmethod
    def of(cls, record: StateRecord, payload: Payload) -> "StoredState":
        """Hash the payload's tensors, which takes a pass over them."""
        return cls(
            record, payload, {name: zlib.crc32(payload.data(name)) for name in payload.slots}
        )

    @property
    def schema(self) -> Schema:
        """The tensors, sorted by name."""
        slots = sorted(self.payload.slots.items())
        return tuple(TensorSpec(name, slot.dtype, slot.shape) for name, slot in slots)

    def arrays(self) -> dict[str, Any]:
        """View the tensors as NumPy arrays."""
        return {
            name: array_over(self.payload.data(name), NUMPY_NAMES[slot.dtype], slot.shape)
            for name, slot in self.payload.slots.items()
        }


def packed(arrays: Mapping[str, Any], take: Take) -> PayloadBuffer:
    """Copy NumPy arrays into one payload."""
    layout = PayloadLayout(
        TensorSpec(name, STATE_DTYPES[array.dtype.name], array.shape)
        for name, array in arrays.items()
    )
    buffer = layout.blank(take)
    for name, slot in layout.slots.items():
        buffer[slot.start : slot.stop] = arrays[name].ravel().view("u1")
    return PayloadBuffer(buffer, layout)


def newest_state(manifest: Manifest, records: Iterable[RoundRecord | None]) -> StateRecord | None:
    """Return the newest version that any of the ``records`` names, or else the run's first."""
    named = filter(None, (manifest.state, *(record.state for record in records if record)))
    return max(named, key=lambda state: state.number, default=None)


def state_after(
    current: StateRecord | None, offers: Iterable[StateRecord | None]
) -> StateRecord | None:
    """Choose a round's version: the latest, then the one with more tensors, then the source's."""
    source = current.learner if current else ""
    newer = [one for one in offers if one and one.number > (current.number if current else 0)]
    return max(
        newer,
        key=lambda offer: (offer.number, offer.payload.size, offer.learner == source),
        default=current,
    )


async def state_at(
    exchange: Exchange, manifest: Manifest, payloads: PayloadCache, round_number: int
) -> StoredState | None:
    """Download the version that belongs to the model after a round; None if there is none."""
    record = await exchange.round(round_number) if round_number >= 0 else None
    state = newest_state(manifest, [record])
    return None if state is None else await read_state(payloads, state)


async def read_state(payloads: PayloadCache, record: StateRecord) -> StoredState:
    """Download a version. Raises ``PayloadCorrupt`` if it is damaged or gone."""
    payload = await payloads.fetch_state(record.payload)
    if payload is None:
        raise PayloadCorrupt(f"{record.payload.key} is missing from the mailbox. {REPAIR}")
    return await payloads.offload(StoredState.of, record, payload)
