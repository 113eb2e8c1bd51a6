"""Classifies the unfinished units of a shared queue, to find those that a node may take over.

A *reader* is one open queue. In the mailbox, a *marker* says that a reader holds a unit, and the
reader's *notes* name its node. ``ledger.py`` describes the protocol.
"""

from collections import deque
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, field
from operator import attrgetter

from gradientmail.features.queues.keys import Marker, note_key, parse_marker_key, parse_note_key


@dataclass(frozen=True, slots=True)
class QueueSurvey:
    """A shared queue's unfinished units, grouped by the state of the reader that holds each.

    A *reader* is one open queue, and a ``Marker`` stands for a unit that it holds. The survey comes
    from one listing of the mailbox.
    """

    busy: dict[Marker, str] = field(default_factory=dict)
    """The markers of readers at work, each with its node."""
    resting: list[Marker] = field(default_factory=list)
    """The markers of readers that have ended or wait. Their nodes have yet to commit the steps."""
    orphans: deque[Marker] = field(default_factory=deque)
    """The markers of units that were given up, or whose node has no live lease."""
    strays: deque[Marker] = field(default_factory=deque)
    """The markers of readers without a node. It may be joining, or have died before it could."""
    garbage: list[str] = field(default_factory=list)
    """The keys of the notes that dead nodes no longer need."""
    knows_reader: bool = True
    """Whether the reader's own note is there."""


def survey(
    keys: Sequence[str], units: Container[str], reader: str, lives: Callable[[str, str], bool]
) -> QueueSurvey:
    """Sort the markers of ``units``, none of which ``reader`` has.

    ``lives`` takes a node's id and the token of its lease.
    """
    listed = list(filter(None, map(parse_marker_key, keys)))
    notes = list(filter(None, map(parse_note_key, keys)))
    live_nodes = {note.reader: note.node for note in notes if lives(note.node, note.token)}

    known_readers = {note.reader for note in notes}
    resting_readers = {note.reader for note in notes if note.state in ("idle", "left")}
    needed_readers = live_nodes.keys() | {marker.holder for marker, _ in listed}
    garbage = [note_key(note) for note in notes if note.reader not in needed_readers]
    result = QueueSurvey(garbage=garbage, knows_reader=reader in live_nodes)

    markers = {marker for marker, _ in listed if marker.unit in units}
    free = {marker for marker, is_free in listed if is_free or marker.holder == reader}
    held = {marker for marker in markers - free if marker.holder in live_nodes}
    held_claims = {(marker.learner, marker.generation, marker.unit) for marker in held}
    for marker in sorted(markers, key=attrgetter("generation", "unit", "holder")):
        if marker in held and marker.holder in resting_readers:
            result.resting.append(marker)
        elif marker in held:
            result.busy[marker] = live_nodes[marker.holder]
        elif (marker.learner, marker.generation, marker.unit) in held_claims:
            continue  # the learner has restarted, and works on the unit again
        elif marker.holder not in known_readers and marker not in free:
            result.strays.append(marker)
        else:
            result.orphans.append(marker)
    return result
