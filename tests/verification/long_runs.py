"""A run of any length, made from a short one by counting its rounds from another number."""

import json
import re
from functools import cache
from typing import Any

from tests.core.syncer.worlds import World
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import train_together

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.core.algorithm.schedule import Schedule

SCHEDULE = Schedule(4, 2)


@cache
def short_run() -> dict[str, bytes]:
    """What is left in the mailbox after 20 rounds of two nodes. Tests share it."""

    async def main() -> dict[str, bytes]:
        world = World(DiLoCo(4, 2, quorum_size=2, sync_warmup=0, keep_every=0), seed=1)
        await train_together([world.node(name) for name in "ab"], 40)
        return dict(world.archive._objects)

    return run_virtual(main)


def long_run(rounds: int) -> dict[str, bytes]:
    """The same run as if ``rounds`` more (an even number) had come before its own."""
    objects = short_run()
    found: dict[str, bytes] = {}
    for key, data in objects.items():
        if key.startswith(("rounds/", "blobs/rounds/")):
            found[_moved(key, rounds)] = (
                _renumbered(data, rounds) if key.startswith("rounds/") else data
            )
        else:
            found[key] = data
    oldest = objects["rounds/0000000000.json"], objects["rounds/0000000001.json"]
    for number in range(0, rounds, 2):
        for record, after in zip(oldest, (number, number + 1), strict=True):
            found[f"rounds/{after:010d}.json"] = _renumbered(record, number)
    return found


def _moved(key: str, offset: int) -> str:
    return re.sub(r"(?<=rounds/)\d{10}", lambda match: f"{int(match[0]) + offset:010d}", key)


def _renumbered(data: bytes, offset: int) -> bytes:
    record: dict[str, Any] = json.loads(_moved(data.decode(), offset))
    record["round"] += offset
    record["version"] = SCHEDULE.version(record["round"])
    record["step"] = SCHEDULE.due_step(record["round"])
    return json.dumps(record, sort_keys=True, separators=(",", ":")).encode()
