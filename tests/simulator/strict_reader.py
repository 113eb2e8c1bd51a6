"""Reads a stored JSON object back, more strictly than a node does.

A node passes over a damaged object, and replaces a bad optional field by its default. That would
hide a writer's mistake. So here an object must decode, and then encode to the same bytes.
"""

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.fields import canonical
from gradientmail.core.exchange.records import Beat, Claim, expect_key
from gradientmail.errors import ProtocolError
from gradientmail.features.job.keys import END
from gradientmail.features.job.seals import SEAL
from gradientmail.features.metrics.evaluations import EvaluationLog
from gradientmail.features.metrics.keys import is_evaluations_key
from gradientmail.features.sharding.cursors import read_cursor
from gradientmail.features.sharding.keys import parse_cursor_key
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.node.records import ExtendedManifest, ExtendedRound, ExtendedSnapshot
from gradientmail.utils.clock import at_once


def read_back(store: MemoryMailbox, key: str, data: bytes, run_id: str) -> None:
    """Raise ``ProtocolError`` unless a reader gets all of ``data``, just stored under ``key``."""
    understood = _as_understood(store, key, data, run_id)
    if understood != data:
        raise ProtocolError(f"{data!r} is read as {understood!r}")


def _as_understood(store: MemoryMailbox, key: str, data: bytes, run_id: str) -> bytes:
    """Decode an object with the nodes' reader for its key, and encode the result."""
    if layout.parse_round_key(key) is not None:
        return SEAL if data == SEAL else expect_key(ExtendedRound.from_bytes(data), key).to_bytes()
    if layout.parse_snapshot_key(key) is not None:
        return expect_key(ExtendedSnapshot.from_bytes(data), key).to_bytes()
    if layout.parse_claim_key(key) is not None:
        return Claim.from_bytes(data).to_bytes()
    if layout.parse_beat_key(key) is not None:
        return Beat.from_bytes(data).to_bytes()
    if layout.parse_swept_key(key) is not None or key == END:
        return b"{}"
    if parse_cursor_key(key) is not None:
        return canonical(at_once(read_cursor(store, key)))
    if is_evaluations_key(key):
        evaluations = at_once(EvaluationLog(store, run_id).read(key))
        return canonical({"run": run_id, "evaluations": evaluations})
    if key == layout.MANIFEST:
        return ExtendedManifest.from_bytes(data).to_bytes()
    raise ProtocolError("tests.simulator.strict_reader knows no reader for this key")
