"""What a node says of its downloads."""

import asyncio
import re
from dataclasses import replace

import pytest
from tests.core.syncer.worlds import World, happened
from tests.simulator.virtual_time import run_virtual

from gradientmail import DiLoCo
from gradientmail.events import MailboxCaution


@pytest.mark.parametrize(
    ("cloud", "names", "step", "warns"),
    [
        ("AWS", "abc", 2, True),
        ("AWS", "abc", 20, False),
        ("AWS", "a", 2, False),
        ("", "abc", 2, False),
    ],
)
@pytest.mark.one_case
def test_a_node_says_once_what_its_downloads_can_cost(cloud, names, step, warns, monkeypatch):
    monkeypatch.setattr(
        "gradientmail.mailbox.description.StoreDescription.provider", lambda _: cloud
    )

    async def main():
        world = World(DiLoCo(sync_every=6, fragments=2, quorum_size=len(names)))
        nodes = [world.node(name, step_seconds=step, poll=0.5) for name in names]
        for node in nodes:
            node.settings = replace(node.settings, is_billed=True)
            await node.join()
        gigabyte = 10 * nodes[0].node.context.run.traffic.read
        monkeypatch.setattr("gradientmail.features.diagnostics.costs.GB", gigabyte)
        await asyncio.gather(*(node.train(42) for node in nodes))
        for node in nodes:
            await node.kill()
        return happened(nodes[-1], MailboxCaution)

    said = (event.detail.replace(",", "") for event in run_virtual(main))
    figures = [[int(x) for x in re.findall(r"\d+", detail)] for detail in said]
    # A day has 7,200 periods of 12 s, with 0.1 GB each.
    assert figures == [pytest.approx([720, 1440, 65, 130], rel=0.05)] * warns
