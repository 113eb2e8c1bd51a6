"""Chooses the seed of a run's creator, and decides whether a node may reuse a checkpoint's seed.

Two nodes with one seed would read the same batches. That happens if both resume from one folder, or
if a checkpoint is copied to another machine.
"""

import sys
from contextlib import suppress
from random import Random

from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.records import Manifest
from gradientmail.core.syncer.polling.run_poller import RunPoller
from gradientmail.errors import GradientMailError
from gradientmail.features.sharding.keys import SEEDS, parse_seed_key, seed_key
from gradientmail.node.learner import SEED_BITS


def seed_of_creator(manifest: Manifest) -> int:
    """Return a seed that depends only on the script's own, so that a lone node is reproducible."""
    torch = sys.modules.get("torch")
    parts = [ref.sha256 for ref in manifest.init], torch and torch.initial_seed()
    return Random(repr(parts)).getrandbits(SEED_BITS)


async def claim_seed(
    exchange: Exchange, poller: RunPoller, learner: str, seed: int, saved_by: str
) -> bool:
    """Claim ``seed``; return False if another live learner has saved or claimed it.

    Each node writes its claim before it lists the others, so if two claim at once, at least one
    backs off.
    """
    own_key = seed_key(seed, learner)
    if saved_by in poller.roster.others:
        return False
    await exchange.mailbox.put_if_absent(own_key, b"")
    keys = await exchange.keys(SEEDS)
    await poller.refresh_leases()  # after the listing, so that it shows the lease of each claimant
    is_free = True
    unneeded: list[str] = []
    for key in keys:
        claim = parse_seed_key(key)
        if claim is None or key == own_key:
            continue
        claimed_seed, claimant = claim
        if claimant not in poller.roster.others:
            unneeded.append(key)
        elif claimed_seed == seed:
            is_free = False
    if not is_free:
        unneeded.append(own_key)
    with suppress(GradientMailError, OSError):  # the next node that resumes deletes them
        await exchange.delete(unneeded)
    return is_free
