"""The keys of shared queues and barriers."""

import re
import unicodedata
from dataclasses import dataclass

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.node_ids import NODE_ID, check_learner_id
from gradientmail.mailbox.base import check_key

UNITS = "units/"
QUEUE = "queue/"
QUEUE_OPEN = "queue/open/"
QUEUE_DONE = "queue/done/"
BARRIERS = "barriers/"
_READER = rf"({NODE_ID.pattern}(?:_[0-9a-f]+)?)"
_GENERATION = r"(0|[1-9][0-9]{0,8})"
_MARKER = re.compile(rf"queue/open/{_READER}/{_GENERATION}(-free)?/([^/]+)")
_NOTE = re.compile(
    rf"queue/open/_/{layout.LEARNER}/([^/]+)/{_READER}/(open|idle|left|read)(?:/{_GENERATION}/([^/]+))?"
)


def check_name(name: str, what: str) -> str:
    """Check a user's name for a unit or a barrier, which becomes one part of a key.

    Raises ``ValueError`` if it is empty, ``.`` or ``..``, or has a ``/`` or a control character,
    and ``TypeError`` if it is not a string. ``what`` describes the name in the error message, as in
    "barrier name".
    """
    if not isinstance(name, str):
        raise TypeError(f"{what} {name!r} is not a string")
    if not name:
        raise ValueError(f"{what} must not be empty")
    if name in (".", ".."):
        raise ValueError(f"{what} {name!r} is not a plain name")
    if "/" in name or any(unicodedata.category(char) == "Cc" for char in name):
        raise ValueError(f"{what} {name!r} contains '/' or a control character; leave these out")
    return name


def unit_name(unit: str) -> str:
    """The id of a shared queue's unit as it stands in keys: normalized to NFC."""
    return unicodedata.normalize("NFC", check_name(unit, "unit id"))


def unit_key(unit: str, generation: int = 0) -> str:
    """The key of a claim on a unit. Each time that it is given out again is a new generation."""
    folder = f"{QUEUE}claims/{generation}/" if generation else UNITS
    return check_key(folder + unit_name(unit))


def done_key(unit: str) -> str:
    """The key that marks a unit as finished."""
    return check_key(QUEUE_DONE + unit_name(unit))


@dataclass(frozen=True, slots=True)
class Marker:
    """The parts of a key that says that a shared queue's work unit may be claimed and unfinished.

    ``holder`` is the reader that may own it. ``generation`` grows each time that the unit is handed
    out again.
    """

    holder: str
    """A reader: a node id, ``_`` and random digits."""
    generation: int
    unit: str

    @property
    def learner(self) -> str:
        """The id under which the holder claims."""
        return self.holder.partition("_")[0]


def marker_key(marker: Marker, *, free: bool = False) -> str:
    """The key of a marker, or of the second one by which its holder gives the unit up."""
    suffix = "-free" if free else ""
    folder = f"{marker.holder}/{marker.generation}{suffix}/"
    return check_key(QUEUE_OPEN + folder + unit_name(marker.unit))


def parse_marker_key(key: str) -> tuple[Marker, bool] | None:
    """The marker in a key, and whether the key gives its unit up."""
    match = _MARKER.fullmatch(unicodedata.normalize("NFC", key))
    if match is None:
        return None
    holder, generation, free, unit = match.groups()
    return Marker(holder, int(generation), unit), free is not None


def unit_start_key(marker: Marker) -> str:
    """The key that decides whether a generation of a unit is worked on, or withdrawn."""
    return check_key(f"{QUEUE}starts/{marker.generation}/{unit_name(marker.unit)}")


@dataclass(frozen=True, slots=True)
class Note:
    """The parts of a key that links a shared queue's ``reader`` to the ``node`` that it supplies.

    ``token`` is that of the node's lease. If the lease expires, the reader's unfinished work units
    are handed out again.
    """

    node: str
    token: str
    reader: str
    state: str
    """The reader is ``open``, is ``idle`` at its end, has ``left``, or has ``read`` a unit."""
    marker: Marker | None = None
    """The unit that was read."""


def notes_prefix(node: str, token: str) -> str:
    """The prefix of the notes of one session's readers."""
    return f"{QUEUE_OPEN}_/{check_learner_id(node)}/{token}/"


def note_key(note: Note) -> str:
    """The key of a note."""
    unit = "" if note.marker is None else f"/{note.marker.generation}/{note.marker.unit}"
    return check_key(f"{notes_prefix(note.node, note.token)}{note.reader}/{note.state}{unit}")


def parse_note_key(key: str) -> Note | None:
    """The note in a key."""
    match = _NOTE.fullmatch(unicodedata.normalize("NFC", key))
    if match is None:
        return None
    node, token, reader, state, generation, unit = match.groups()
    marker = Marker(reader, int(generation), unit) if generation else None
    return Note(node, token, reader, state, marker)


def arrivals_prefix(name: str) -> str:
    """The prefix of all arrivals at the barrier ``name``."""
    return f"{BARRIERS}{unicodedata.normalize('NFC', check_name(name, 'barrier name'))}/"


def arrival_key(name: str, learner: str) -> str:
    """The key that marks the arrival of ``learner`` at the barrier ``name``."""
    return check_key(arrivals_prefix(name) + check_learner_id(learner))


def parse_arrival_key(key: str) -> tuple[str, str] | None:
    """The barrier's name and the node in an arrival's key."""
    name, _, learner = key.removeprefix(BARRIERS).partition("/")
    try:
        is_arrival = arrival_key(name, learner) == unicodedata.normalize("NFC", key)
    except ValueError:
        return None
    return (name, learner) if is_arrival else None


def is_key(key: str) -> bool:
    """Whether ``key`` is one of these."""
    units = rf"({UNITS}|{QUEUE_DONE}|{QUEUE}(claims|starts)/{_GENERATION}/)[^/]+"
    parsed = parse_marker_key(key) or parse_note_key(key) or parse_arrival_key(key)
    return bool(parsed or re.fullmatch(units, key))
