"""The stages of a payload in memory: being written, sealed for upload, and stored."""

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from gradientmail.exchange.payload import PayloadLayout, Slot
from gradientmail.exchange.records import Ref


@dataclass(slots=True, weakref_slot=True, eq=False)
class Payload:
    """A stored payload in memory: its ref, its uncompressed bytes, and its tensors' offsets."""

    ref: Ref
    buffer: memoryview
    slots: Mapping[str, Slot]
    squares: Mapping[str, float] | None = None
    """Each tensor's sum of squares, if that was computed when the payload was made."""
    sole: bool = False
    """Whether this process made the buffer and the store holds no view of it."""

    def data(self, name: str) -> memoryview:
        """The bytes of one tensor."""
        slot = self.slots[name]
        return self.buffer[slot.start : slot.stop]


@dataclass(frozen=True, slots=True, eq=False)
class Sealed:
    """A payload that is ready for upload: it is compressed if asked for, hashed, and has a key."""

    ref: Ref
    buffer: memoryview
    stored: memoryview
    layout: PayloadLayout
    shown: list[Callable[[], bool]] = field(default_factory=list)
    """One function per upload attempt. Each returns whether the store has released the bytes."""


@dataclass(slots=True, eq=False)
class Sealing:
    """A payload that is hashed front to back while it is still being written."""

    buffer: memoryview
    layout: PayloadLayout
    written: dict[str, int] = field(default_factory=dict)
    """For each tensor, the number of elements written so far, counted from its start."""
    sha256: "hashlib._Hash" = field(default_factory=hashlib.sha256)
    hashed: int = 0
    """The number of bytes hashed so far."""

    def hash_until(self, stop: int) -> None:
        """Hash the bytes up to ``stop``. Hashing releases the GIL."""
        self.sha256.update(self.buffer[self.hashed : stop])
        self.hashed = stop
