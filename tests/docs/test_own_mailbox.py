"""The store of docs/own-mailbox.md passes the contract, by the tests that the page shows."""

from pathlib import Path
from typing import Any

import numpy as np
from tests.docs.pages import snippets

import gradientmail as gm
from gradientmail.mailbox.description import description_of

STORE, CONTRACT = snippets("docs/own-mailbox.md")[""]
shown: dict[str, Any] = {"__name__": __name__}
exec(STORE + CONTRACT, shown)
TestSqliteMailbox = shown["TestSqliteMailbox"]


def test_a_run_trains_over_the_store_of_the_page(tmp_path: Path) -> None:
    mailbox = shown["SqliteMailbox"](str(tmp_path / "run.db"))
    algorithm = gm.DiLoCo(sync_every=2, fragments=1, overlap_steps=0)
    model = {"w": np.zeros(4, np.float32)}
    with gm.Session(model, algorithm=algorithm, mailbox=mailbox, poll_interval=0.02) as session:
        for _ in range(8):
            model["w"] += 1
            session.step(samples=1)
    assert session.rounds_seen >= 2
    fresh = {"w": np.zeros(4, np.float32)}
    assert gm.align(fresh, mailbox=mailbox) == session.rounds_seen
    assert (fresh["w"] == model["w"]).all()


def test_the_store_of_the_page_says_that_its_traffic_is_free(tmp_path: Path) -> None:
    assert description_of(shown["SqliteMailbox"](str(tmp_path / "run.db"))).is_private()
