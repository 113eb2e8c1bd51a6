"""A closer is killed before and after each of its calls; the run must be as if it had not been."""

import asyncio
from functools import partial
from typing import Literal

import pytest
from tests.core.syncer.history import check_history, check_settled, check_tidy
from tests.core.syncer.worlds import (
    MortalMailbox,
    World,
    live_and_die,
    mortal,
    train_until,
)
from tests.simulator.virtual_time import run_virtual

from gradientmail.algorithm.diloco import DiLoCo

ALGORITHM = DiLoCo(sync_every=4, fragments=2, in_flight=2)
STEPS = 5


async def history_with_a_kill(
    at: int, strike: Literal["before", "after"]
) -> tuple[bool, list[str]]:
    """One node dies at its ``at``-th call while it creates, closes and sweeps; one survives."""
    world = World(ALGORITHM)
    doomed = world.node("doomed", wrap=mortal(at, strike), poll=0.5, lease_every=2, lease_timeout=6)
    other = world.node("other", poll=0.5, lease_every=2, lease_timeout=6)

    async def survive() -> None:
        await asyncio.sleep(0.1)
        await other.join()
        goal = max(4, world.archive.rounds() + 2)
        await train_until(other, lambda: died.done() and world.archive.rounds() >= goal)
        goal = world.archive.rounds() + 2
        await train_until(other, lambda: world.archive.rounds() >= goal)
        assert await other.close() == ()

    died = asyncio.ensure_future(live_and_die(doomed, STEPS))
    await asyncio.gather(died, survive())
    check_settled(world.archive, other)
    await check_tidy(world)
    check_history(world.archive)
    assert isinstance(doomed.mailbox, MortalMailbox)
    return await died, doomed.mailbox.calls


@pytest.mark.full_size
def test_killing_the_closer_at_any_call_does_not_damage_the_run(sized) -> None:
    """A plain run kills only after each write and delete, since only those change the store."""

    def history(at, strike):
        return run_virtual(partial(history_with_a_kill, at, strike), limit_seconds=3000)

    lived, calls = history(10**9, "before")
    assert lived
    killed_at = []
    for at, call in enumerate(calls, 1):
        writes = not call.startswith(("get ", "list "))
        # A read leaves the store as it was, so one kill after each kind of read is enough.
        is_new = not any(killed.startswith(call.partition("/")[0]) for killed in killed_at)
        strikes = ["before", "after"] if writes or is_new else ["before"]
        for strike in sized(["after"] if writes else [], strikes):
            assert history(at, strike) == (False, calls[:at])
            killed_at.append(call)
    # The calls of a closer were all among them, and enough of them.
    said = " ".join(killed_at)
    for needed in ("leases/", "claims/manifest", "blobs/init", "manifest.json", "rounds/"):
        assert f"put_if_absent {needed}" in said, needed
    for needed in ("claims/0000000001", "blobs/rounds", "snapshots/0000000000"):
        assert f"put_if_absent {needed}" in said, needed
    assert "delete snapshots/0000000000" in said
    assert len(calls) >= 45
