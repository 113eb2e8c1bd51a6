"""The stages of a payload in memory: being written, ready for upload (sealed), and stored."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from gradientmail.core.exchange.payload import PayloadLayout
from gradientmail.core.exchange.records import Ref
from gradientmail.utils.safetensors_file import Slot


@dataclass(slots=True, weakref_slot=True, eq=False)
class Payload:
    """A stored payload in memory: its ref, its uncompressed bytes, and its tensors' offsets."""

    ref: Ref
    buffer: memoryview
    slots: Mapping[str, Slot]
    squares: Mapping[str, float] | None = None
    """Each tensor's sum of squares by name, or None if they have not been computed."""
    is_exclusive: bool = False
    """Whether the buffer may be overwritten: this process made it, and no mailbox reads it."""

    def data(self, name: str) -> memoryview:
        """Return a view of the bytes of the tensor ``name``."""
        slot = self.slots[name]
        return self.buffer[slot.start : slot.stop]


@dataclass(frozen=True, slots=True, eq=False)
class Sealed:
    """A payload that is ready for upload: it is compressed if asked for, hashed, and has a key."""

    ref: Ref
    buffer: memoryview
    """The uncompressed bytes."""
    stored: memoryview
    """The bytes to upload, which ``ref`` describes."""
    layout: PayloadLayout
    upload_releases: list[Callable[[], bool]] = field(default_factory=list)
    """For each upload attempt, a function that says whether the mailbox has released the bytes."""


@dataclass(frozen=True, slots=True, eq=False)
class PayloadBuffer:
    """A payload in memory that is not hashed yet, and so has no key."""

    buffer: memoryview
    layout: PayloadLayout

    def data(self, name: str) -> memoryview:
        """Return a view of the bytes of the tensor ``name``."""
        slot = self.layout.slots[name]
        return self.buffer[slot.start : slot.stop]
