"""Names that a program chose under version 0.1.0 keep their meaning."""

import asyncio

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.exchange.layout import BARRIERS, UNITS
from gradientmail.patterns.barrier import Barrier
from gradientmail.patterns.shared_queue import shared_queue

NFC, NFD = "caf\u00e9", "cafe\u0301"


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


def test_a_program_may_keep_its_own_attributes_on_a_session():
    with gm.Session({"w": np.ones(2, "f")}, gm.MemoryMailbox()) as session:
        session.algorithm, session.stopping = "mine", True
        session.step(samples=1)
    assert (session.algorithm, session.stopping) == ("mine", True)


@pytest.mark.parametrize("error", [gm.errors.MailboxRefused, OSError], ids=["MinIO", "sshfs"])
def test_a_name_works_that_only_fits_the_store_when_normalized(error):
    class Short(gm.MemoryMailbox):
        async def put_if_absent(self, key, data):
            if len(key.encode()) > 255:
                raise error("bad name")
            return await super().put_if_absent(key, data)

    box, name = Short(), "e\u0301" * 100
    assert (taken(box, name, "a"), taken(box, name, "b")) == ([1], [])
    assert Barrier(mailbox=box, learner_id="a").wait(name, parties=1, timeout=30) == {"a"}


def test_a_session_takes_no_other_public_name_from_its_subclasses():
    released = {"step", "learner_id", "rounds_seen", "batch_size", "state_dict", "load_state_dict"}
    released |= {"close", "identity", "give_way", "check_lease", "disown"}
    with gm.Session({"w": np.zeros(2, "f")}, box := gm.MemoryMailbox()) as session:
        public = {name for name in dir(session) if not name.startswith("_")}
        assert public - released == {"algorithm", "stopping", "opened_at", "polls_every", "held_up"}
        assert (session.opened_at, session.polls_every, session.held_up()) == ((box, box), 1, set())
        for name in public - released:
            setattr(session, name, "mine")
            assert getattr(session, name) == "mine"
        assert Barrier(mailbox=box, learner_id="a").wait("x", parties=1) == {"a"}
