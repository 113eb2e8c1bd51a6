"""``gradientmail list`` and ``delete`` over ssh."""

from pathlib import Path
from urllib.parse import urlsplit

import numpy as np
from tests.mailbox.listed_runs import check_list_and_delete

import gradientmail as gm
from gradientmail.commands import main


def test_runs_are_found_and_deleted(url, capsys):
    check_list_and_delete(url, capsys, is_bucket=False)


def test_nothing_is_left_of_a_deleted_run(url):
    with gm.Session({"w": np.zeros(4, np.float32)}, url) as session:
        session.step(samples=1)
    root = Path(urlsplit(url).path)
    (root / ".tmp" / f"elsewhere-1-{'a' * 16}").touch()
    assert main(["delete", url, "--yes"]) == 0
    assert not root.exists()
