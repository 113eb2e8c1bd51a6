"""The store of docs/writing-a-mailbox.md passes the contract, by the tests that the page shows."""

import re
from pathlib import Path
from typing import Any

import numpy as np

import gradientmail as gm

PAGE = Path(__file__).parents[2] / "docs" / "writing-a-mailbox.md"
STORE, CONTRACT = re.findall(
    r"^```python\n(.*?)^```$", PAGE.read_text("utf-8"), re.MULTILINE | re.DOTALL
)
shown: dict[str, Any] = {"__name__": __name__}
exec(STORE + CONTRACT, shown)
TestSqliteMailbox = shown["TestSqliteMailbox"]


def test_a_run_lives_there(tmp_path: Path) -> None:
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
