"""The page's example of stopping and starting again, as processes that are killed."""

import json
import signal
import textwrap
from contextlib import chdir
from itertools import pairwise
from pathlib import Path

import torch
from tests.docs.pages import SETUP, snippets
from tests.forked import Forked, script

HELD_AT = 50
"""The step at which the example waits for a file ``last``, so that a kill finds it at work."""


def example() -> str:
    """The page's lines, slowed down, and held up near their end."""
    (second,) = snippets("docs/restarts.md")["Keep your optimizer and your place in the data"]
    slow = "        position += 1\n"
    assert second.count(slow) == 1
    quick = """
        import inspect
        import gradientmail as gm
        algorithm = gm.DiLoCo(sync_every=20, fragments=2, overlap_steps=0, flush_on_close=True)
        defaults = inspect.unwrap(gm.Session.__init__).__kwdefaults__
        defaults.update(algorithm=algorithm, poll_interval=0.05)
    """
    told = """
        print("ended at", position, session.rounds_seen, flush=True)
    """
    return (
        textwrap.dedent(quick)
        + SETUP
        + second.replace(slow, HELD + slow).replace(
            "from pathlib import Path",
            "import logging\nimport time\nfrom pathlib import Path\n\n"
            "logging.basicConfig(level=logging.INFO)",
        )
        + textwrap.dedent(told)
    )


HELD = f"""
        time.sleep(0.02)
        while position == {HELD_AT} and not Path("last").exists():
            time.sleep(0.02)
"""


def started(folder: Path, code: str) -> Forked:
    """Run ``code`` as a script in ``folder``."""
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(code)
    with chdir(folder):
        return script(folder / "train.py")


def position(folder: Path) -> int:
    path = folder / "checkpoint.pt"
    found: int = torch.load(path, weights_only=True)["position"] if path.exists() else 0
    return found


def test_the_example_goes_on_after_a_kill_with_its_steps_and_its_data(tmp_path: Path) -> None:
    """Twice killed, it trains on every batch and goes on at once under its own name."""
    for enough in (10, 30):
        with started(tmp_path, example()) as process:
            process.until(lambda enough=enough: position(tmp_path) >= enough)
            assert process.kill() == -signal.SIGKILL
    saved = torch.load(tmp_path / "checkpoint.pt", weights_only=True)
    assert saved["session"]["local_step"] == saved["position"]
    (tmp_path / "last").touch()
    with started(tmp_path, example()) as process:
        assert process.wait() == 0
        said = process.stdout + process.stderr
    assert "ended at 60" in said
    assert f"goes on at local step {saved['position']}, with the local parameters" in said
    assert position(tmp_path) == 60
    paths = sorted((tmp_path / "runs/example/rounds").glob("*.json"))
    records = [json.loads(path.read_bytes()) for path in paths]
    assert len(records) >= 2
    steps = [row["local_step"] for record in records for row in record["participants"]]
    # Local steps go on across the processes; a kill loses a checkpoint's worth at most.
    assert max(steps) > 40
    assert all(later > earlier - 20 for earlier, later in pairwise(steps))
    assert list((tmp_path / "runs/example").glob("leases/*/*.json")) == []


def test_of_two_live_processes_with_one_id_the_newer_goes_on(tmp_path: Path) -> None:
    """The older one's next step says so, and it writes nothing more."""
    settings = "poll_interval=0.05, lease_every=0.2, lease_timeout=60.0"
    code = (
        example()
        .replace("poll_interval=0.05", settings)
        .replace("while position < len(loader):", "while True:")
        .replace(HELD, "        time.sleep(0.02)\n")
        .replace("loader[position]", "loader[position % 60]")
        .replace('"runs/example"', repr(str(tmp_path / "run")))
    )
    with started(tmp_path / "older", code) as older:
        older.until(lambda: "joined" in older.stderr)
        with started(tmp_path / "newer", code) as newer:
            newer.until(lambda: "joined" in newer.stderr)
            assert older.wait() == 1
            assert "LearnerReplaced" in older.stderr
            assert "'node-1'" in older.stderr
            assert "of its own (the sessions of one process share the default)" in older.stderr
            rounds = tmp_path / "run" / "rounds"
            count = len(list(rounds.glob("*.json")))
            newer.until(lambda: len(list(rounds.glob("*.json"))) >= count + 2)
            assert "Replaced" not in newer.stderr
