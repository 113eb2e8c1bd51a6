"""Decides whether a node may take the seed of a checkpoint: a seed belongs to one live node.

Two nodes with one seed would read the same batches. That happens if both resume from one folder, or
if a checkpoint is copied to another machine.
"""

from contextlib import suppress

from gradientmail.errors import GradientMailError
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import Exchange
from gradientmail.syncer.watch.watch import Watch


async def claim_seed(
    exchange: Exchange, watch: Watch, learner: str, seed: int, saved_by: str
) -> bool:
    """Whether no other live learner has saved or claimed ``seed``.

    Each node writes before it lists, so of two that claim at once, at least one gives way.
    """
    own = layout.seed_key(seed, learner)
    if saved_by in watch.roster.others:
        return False
    await exchange.mailbox.put_if_absent(own, b"")
    keys = await exchange.keys(layout.SEEDS)
    await watch.refresh_leases()  # after the listing, so that it shows the lease of each claimant
    claims = {key: claim for key in keys if key != own and (claim := layout.parse_seed_key(key))}
    others = {key: claim for key, claim in claims.items() if claim[1] in watch.roster.others}
    is_free = all(claimed != seed for claimed, _ in others.values())
    with suppress(GradientMailError, OSError):  # the next node that resumes deletes them
        await exchange.delete([*(claims.keys() - others.keys()), *([] if is_free else [own])])
    return is_free
