"""The version of the model's state that a run holds: its payload, and how to download it.

The *state* is whatever training changes in the model, apart from the fragments' tensors. A round's
record names one node's copy of it. ``model_state.py`` says which node's.
"""

import zlib
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from gradientmail.backend.state import array_over
from gradientmail.core.exchange.exchange import REPAIR, Exchange
from gradientmail.core.exchange.payload import PayloadLayout
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.records import Manifest, Ref, RoundRecord
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer
from gradientmail.errors import PayloadCorrupt, ProtocolError
from gradientmail.features.model_state.fields import StateManifest, StateRecord, StateRound
from gradientmail.mailbox.base import get_at_most
from gradientmail.mailbox.download import Download, downloading
from gradientmail.utils.buffers import Take
from gradientmail.utils.safetensors_file import MOST_HEADER, read_header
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


class StateCopy(NamedTuple):
    """A copy of the model's state to upload: the tensors that differ from the version ``base``."""

    number: int
    base: StoredState | None
    arrays: Mapping[str, Any]

    @property
    def nbytes(self) -> int:
        """About the size of its payload."""
        changed = sum(array.nbytes for array in self.arrays.values())
        return max(changed, self.base.record.payload.size if self.base else 0)


@dataclass(slots=True)
class StateQueue:
    """What a node's two threads share about the model's state."""

    is_local: bool = False
    """Whether the node neither offers the model's state, nor loads the run's."""
    copies: deque[StateCopy] = field(default_factory=deque)
    """The training thread's copies, which wait for their upload."""
    is_storing: bool = False
    """Whether the first attempt to upload a copy is under way."""
    newest: StoredState | None = None
    """The run's newest version. The model may not hold it yet."""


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
    named = filter(
        None,
        (
            StateManifest.of(manifest).state,
            *(StateRound.of(record).state for record in records if record),
        ),
    )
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
    payload = await _fetch(payloads, record.payload)
    if payload is None:
        raise PayloadCorrupt(f"{record.payload.key} is missing from the mailbox. {REPAIR}")
    return await payloads.offload(StoredState.of, record, payload)


async def _fetch(payloads: PayloadCache, ref: Ref) -> Payload | None:
    """Like ``PayloadCache.fetch``, for a model's state, whose tensors only its own header lists."""
    if (payload := payloads.held(ref)) is not None:
        return payload
    try:
        with downloading(Download()):
            data = await get_at_most(payloads.mailbox, ref.key, ref.size)
        if data is None:
            return None
        stored = memoryview(data).cast("B")
        slots, _ = read_header(lambda nbytes: stored[:nbytes], stored.nbytes, MOST_HEADER)
        if unknown := {slot.dtype for slot in slots.values()} - {*STATE_DTYPES.values()}:
            raise ValueError(f"no state has the dtype {min(unknown)[:16]!r}")
        listed = PayloadLayout(TensorSpec(name, x.dtype, x.shape) for name, x in slots.items())
    except (ProtocolError, ValueError) as error:
        raise PayloadCorrupt(f"{ref.key}: {error}") from None
    return await payloads.open(stored, ref, listed, payloads.take)
