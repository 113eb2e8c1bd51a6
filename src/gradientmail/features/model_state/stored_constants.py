"""Stores the frozen tensors and buffers that a run holds for its nodes, in one object.

The object is a safetensors payload, followed by its SHA-256. It is created once, so that of the
nodes that start together, all get the values of one.

The node that has drawn a random pooler may be dead when the next one joins. So the first node
stores in advance what looks random. The pretrained base would be too large to store.
"""

import hashlib

from gradientmail.backend.state import State, array_over
from gradientmail.errors import PayloadCorrupt
from gradientmail.features.model_state.keys import CONSTANTS
from gradientmail.mailbox.base import Mailbox, flat
from gradientmail.utils.safetensors_file import MOST_HEADER, TensorEntry, header_of, read_header
from gradientmail.utils.schema import NUMPY_NAMES, STATE_DTYPES

HASH_BYTES = 32


async def store_constants(mailbox: Mailbox, arrays: State) -> bool:
    """Store NumPy arrays. Return False if the run has its own already."""
    ordered = sorted(arrays.items(), key=lambda item: -item[1].itemsize)  # so that all are aligned
    header, _ = header_of(
        [
            TensorEntry(name, STATE_DTYPES[array.dtype.name], array.shape, array.nbytes)
            for name, array in ordered
        ]
    )
    data = bytearray(header)
    for _, array in ordered:
        data += array.tobytes()
    data += hashlib.sha256(data).digest()
    return await mailbox.put_if_absent(CONSTANTS, data)


async def read_constants(mailbox: Mailbox) -> State | None:
    """Return the run's arrays; None if it has none. Raises ``PayloadCorrupt`` for damage."""
    stored = await mailbox.get(CONSTANTS)
    if stored is None:
        return None
    data = flat(stored)[:-HASH_BYTES]
    try:
        if hashlib.sha256(data).digest() != flat(stored)[-HASH_BYTES:]:
            raise ValueError("its hash is wrong")
        slots, _ = read_header(lambda nbytes: data[:nbytes], data.nbytes, MOST_HEADER)
        return {
            name: array_over(data[slot.start : slot.stop], NUMPY_NAMES[slot.dtype], slot.shape)
            for name, slot in slots.items()
        }
    except (KeyError, ValueError) as error:
        raise PayloadCorrupt(
            f"{CONSTANTS} is damaged ({error}). Restore it from a copy. If all nodes load "
            "the same frozen weights and buffers themselves, delete it instead"
        ) from None
