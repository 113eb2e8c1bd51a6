"""Names keep their meaning beside nodes that do not normalize them, as the published ones."""

import asyncio

import gradientmail as gm
from gradientmail.features.queues.keys import BARRIERS, UNITS
from gradientmail.patterns.barrier import Barrier
from gradientmail.patterns.shared_queue import shared_queue

NFC = "caf\u00e9"
NFD = "cafe\u0301"


def taken(box, unit, learner):
    with shared_queue({unit: 1}, mailbox=box, learner_id=learner, load=int) as items:
        return list(items)


def test_a_claim_is_seen_in_either_spelling():
    box = gm.MemoryMailbox()
    assert taken(box, NFD, "a") == [1]
    assert not asyncio.run(box.put_if_absent(UNITS + NFD, b"old"))
    assert (taken(box, NFC, "b"), taken(box, NFD, "b"), taken(box, NFD, "a")) == ([], [], [1])


def test_a_normalized_claim_stays_with_its_owner():
    box = gm.MemoryMailbox()
    assert (taken(box, NFC, "a"), taken(box, NFD, "b"), taken(box, NFD, "a")) == ([1], [], [1])


def test_arrivals_are_seen_in_either_spelling():
    box = gm.MemoryMailbox()
    asyncio.run(box.put_if_absent(f"{BARRIERS}{NFD}/old", b""))
    assert Barrier(mailbox=box, learner_id="a").wait(NFD, parties=1) == {"a", "old"}
    assert len(asyncio.run(box.list(f"{BARRIERS}{NFD}/"))) == 2
    assert Barrier(mailbox=box, learner_id="b").wait(NFC, parties=1) == {"a", "b"}
