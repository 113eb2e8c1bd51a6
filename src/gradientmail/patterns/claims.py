"""Claims the units of work in a shared queue, so that each goes to one node.

A claim is an object in the mailbox that holds its owner's ``learner_id``. It can be created only
once, and is never removed.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress

from gradientmail.errors import ProtocolError
from gradientmail.features.queues.keys import UNITS, unit_key
from gradientmail.mailbox.base import Mailbox, get_at_most
from gradientmail.patterns.spelling import if_storable
from gradientmail.utils.clock import Clock

READ_AHEAD = 16
"""To get past the units that others have taken, a node reads up to this many claims at once."""


async def claim_unit(
    mailbox: Mailbox, clock: Clock, unit: str, learner: str, generation: int = 0
) -> bool:
    """Try to claim a unit; return whether it now belongs to this learner.

    The claim is read back even if the put returned False, because the existing claim may be this
    learner's own. It may come from a request whose answer was lost, or from an earlier process with
    this id.
    """
    key = unit_key(unit, generation)
    raw_key = UNITS + unit
    if generation == 0 and raw_key != key:  # published nodes do not normalize ids: claim both
        is_ours = await is_held_by(mailbox, key, learner)
        if is_ours is not None:
            return is_ours
        with if_storable(unit):
            if not await _claim(mailbox, clock, raw_key, learner):
                return False
    return await _claim(mailbox, clock, key, learner)


async def _claim(mailbox: Mailbox, clock: Clock, key: str, learner: str) -> bool:
    while True:
        await mailbox.put_if_absent(key, learner.encode())
        is_ours = await is_held_by(mailbox, key, learner)
        if is_ours is not None:
            return is_ours
        await clock.sleep(1.0)  # the claim was deleted after the put, so the unit is free again


async def claim_next(
    mailbox: Mailbox, pending: deque[str], learner: str, claim: Callable[[str], Awaitable[bool]]
) -> str | None:
    """Remove units from the front of ``pending`` until ``claim`` wins one; None if it wins none.

    After a lost claim, the next units are probably taken too, such as for a node that joins late.
    Their claims are only read, in batches that double in size.
    """

    async def is_taken(unit: str) -> bool:
        with suppress(ValueError):  # an id that the store cannot hold is reported in its turn
            return await is_held_by(mailbox, unit_key(unit), learner) is False
        return False

    while pending:
        unit = pending.popleft()
        if await claim(unit):
            return unit
        batch_size = 1
        free: list[str] = []
        while pending and not free:
            batch = [pending.popleft() for _ in range(min(batch_size, len(pending)))]
            taken = await asyncio.gather(*map(is_taken, batch))
            free = [unit for unit, is_lost in zip(batch, taken, strict=True) if not is_lost]
            batch_size = min(2 * batch_size, READ_AHEAD)
        pending.extendleft(reversed(free))
    return None


async def is_held_by(mailbox: Mailbox, key: str, learner: str) -> bool | None:
    """Whether the claim ``key`` is this learner's; None if there is no such claim."""
    try:
        holder = await get_at_most(mailbox, key, len(learner.encode()))
    except ProtocolError:  # longer than this learner's id, so another learner has it
        return False
    return None if holder is None else bytes(holder) == learner.encode()
