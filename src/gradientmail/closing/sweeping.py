"""Deletes objects that no node needs any more, so that only a run's records accumulate.

Once round r is committed, the snapshots, deltas and claims of rounds up to r can be deleted. So can
the commit payloads of rounds up to r − 2P, where P is the number of fragments. The manifest, the
initial payloads and the round records stay.

Usually the closer deletes keys that it already knows, which needs no listing. A thorough sweep
lists three prefixes to find the rest: late snapshots, leftovers of a crash, and the payloads of a
closer that lost a race. A thorough sweep runs when a node becomes the closer, after it has seen
late snapshots, and every 4·P rounds. If the store lists slowly, most of these sweeps list only the
recent rounds.
"""

from collections.abc import Iterable

from gradientmail.exchange import layout
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.records import RoundRecord

RACERS = 4
"""A sweep also deletes this many claims on the previous round, without listing them first."""
WHOLE_SHARE = 0.01
"""Sweeps that list all rounds take about this share of a closer's time at most."""


def known_keys(
    number: int,
    *,
    claims: int,
    snapshots: Iterable[str],
    payloads: Iterable[str],
    expired: RoundRecord | None,
) -> list[str]:
    """The keys to delete without a listing: the round's inputs and the payloads of ``expired``.

    ``claims`` is the closer's claim number. ``snapshots`` names the learners that have a snapshot
    record in the round, and ``payloads`` holds the keys of their deltas. ``expired`` is the commit
    from 2P rounds earlier.
    """
    keys = [layout.snapshot_key(number, learner) for learner in snapshots]
    keys += payloads
    # A node that loses a race may create its claim late. So also delete the claim after the
    # closer's, and the claims of the previous round.
    keys += [layout.claim_key(number, attempt) for attempt in range(1, claims + 2)]
    if number > 0:
        keys += [layout.claim_key(number - 1, attempt) for attempt in range(1, RACERS + 1)]
    if expired is not None:
        keys += [ref.key for ref in expired.payloads]
    return keys


def round_of(key: str) -> int | None:
    """The round of a snapshot, a claim or a payload; None for an object that is never swept."""
    if record := layout.parse_snapshot_key(key) or layout.parse_claim_key(key):
        return record[0]
    blob = layout.parse_blob_key(key)
    return None if blob is None or blob.kind == "init" else blob.index


def stale(key: str, number: int, fragments: int) -> bool:
    """Whether ``key`` is no longer needed once round ``number`` is committed."""
    kept = 2 * fragments if key.startswith(layout.BLOBS_ROUNDS) else 0
    return (own := round_of(key)) is not None and own + kept <= number


async def sweep_thoroughly(exchange: Exchange, number: int, fragments: int, since: int = 0) -> None:
    """Delete everything from round ``since`` on that the commit of ``number`` made unnecessary."""
    blobs = (layout.BLOBS_ROUNDS, layout.BLOBS_SNAPSHOTS) if since > 0 else (layout.BLOBS,)
    for prefix in (layout.SNAPSHOTS, *blobs, layout.CLAIMS):
        keys = await exchange.keys(prefix, since)
        await exchange.delete(key for key in keys if stale(key, number, fragments))
