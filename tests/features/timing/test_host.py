"""A run in the folder of one node, which the other nodes reach over ssh."""

from dataclasses import replace

import pytest
from tests.features.timing.test_period import THIN, Fleet, link

from gradientmail import events
from gradientmail.features.timing import period


def configure(node, **changes):
    node.settings = replace(node.settings, **changes)


@pytest.mark.parametrize(
    ("is_remote", "delta_seconds", "successors"),
    [
        ((True, True, False), (0.2, 0.01, 0.05), ["n2"]),
        ((True, True, True), (0.2, 0.2, 0.01), []),  # a bucket, and no link holds up the rounds
        ((False, False, False), (0.2, 0.2, 0.01), []),  # a shared folder
        ((True, True, False), (0.05, 0.05, 0.2), []),  # the folder is the slower way
    ],
)
def test_the_node_with_the_folder_merges(is_remote, delta_seconds, successors):
    fleet = Fleet(*(link(seconds, seconds) for seconds in delta_seconds))
    heard = []
    for node, remote in zip(fleet.nodes, is_remote, strict=True):
        configure(node, is_remote=remote)
        node.emit = heard.append
    fleet.run(60)
    handed = [event.successor for event in heard if isinstance(event, events.HandedOver)]
    assert handed == successors


@pytest.mark.parametrize(("is_billed", "seconds"), [(False, 0), (True, 1500 / 24 / 2)])
def test_the_billed_traffic_of_a_follower_lengthens_the_period(is_billed, seconds, monkeypatch):
    monkeypatch.setattr(period, "EGRESS_SHARE", 0.5)  # as if the run were 17 times as long
    fleet = Fleet(link(), link(), options=THIN)
    configure(fleet.nodes[1], is_billed=is_billed)
    last = fleet.run(60)[-1].period
    assert (last.cause == "egress") == is_billed
    assert last.even == pytest.approx(seconds, abs=4)
