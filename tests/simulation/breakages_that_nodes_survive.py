"""Breakages that the nodes retry or pass over, in a scenario whose faults do not explain them."""

import json
from dataclasses import replace

from tests.simulation.breakages import FAST, Breakage, at, scenario
from tests.simulator.store import SimulatedMailbox

from gradientmail.core.exchange import layout
from gradientmail.features.metrics.keys import EVALUATIONS_ALL
from gradientmail.features.sharding import claims
from gradientmail.features.sharding.keys import CURSORS
from gradientmail.node.records import ExtendedExchange

FAULTY = scenario(
    FAST, 2, at(5.0, "partition", 1, 2.0), seconds=15.0, deals_data=True, evaluate_every=2
)


def stores(prefix, **members):
    """Every JSON object under ``prefix`` is stored with these members."""
    put_if_absent = SimulatedMailbox.put_if_absent

    async def put_changed(self, key, data):
        if key.startswith(prefix):
            changed = json.loads(bytes(data)) | members
            data = json.dumps(changed, sort_keys=True, separators=(",", ":")).encode()
        return await put_if_absent(self, key, data)

    return lambda monkeypatch: monkeypatch.setattr(SimulatedMailbox, "put_if_absent", put_changed)


def fails_its_first_commit(monkeypatch):
    commit = ExtendedExchange.commit

    async def fail_once(self, record):
        monkeypatch.setattr(ExtendedExchange, "commit", commit)
        raise KeyError(record.round)

    monkeypatch.setattr(ExtendedExchange, "commit", fail_once)


def skips_a_position(monkeypatch):
    claim = claims.claim

    def claim_later(cursor, *arguments):
        return claim(replace(cursor, end=cursor.end + 1), *arguments)

    monkeypatch.setattr(claims, "claim", claim_later)


UNREADABLE = {
    "a round that readers refuse": stores(layout.ROUNDS, grace_seconds=-1.0),
    "a round that readers correct": stores(layout.ROUNDS, quorum_seconds=-1.0),
    "a snapshot with a bad measurement": stores(layout.SNAPSHOTS, uplink=-1.0),
    "a beat with a bad time": stores(layout.LEASES, at="now"),
    "a cursor with an empty span": stores(CURSORS, returned=[[2, 2]]),
    "evaluations of another run": stores(EVALUATIONS_ALL, run="other"),
}
SILENT_BREAKAGES = [
    *(Breakage(f"stores {what}", patch, "readable", FAULTY) for what, patch in UNREADABLE.items()),
    Breakage("fails its first commit", fails_its_first_commit, "tasks", FAULTY),
    Breakage("skips a position", skips_a_position, "dealing", FAULTY),
]
