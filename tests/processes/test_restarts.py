"""The page's example of stopping and starting again, as processes that are killed."""

import json
import signal
import textwrap
from contextlib import chdir
from pathlib import Path

import torch
from tests.docs.pages import SETUP, snippets
from tests.forked import Forked, script


def example(each_step: str, settings: str = "", epochs: int = 6) -> str:
    """The page's lines in epochs of ten steps, with a line before each step, and more settings."""
    (lines,) = snippets("docs/restarts.md")["Resuming from a checkpoint"]
    step = "        train_step(model, optimizer, inputs, targets)\n"
    name = 'learner_id="node-1"'
    assert lines.count(step) == lines.count(name) == lines.count("epochs(10)") == 1
    before = """
        import logging, signal, time
        logging.basicConfig(level=logging.INFO)
        loader = DataLoader(torch.utils.data.Subset(train_set, range(160)), 16, shuffle=True)
        run = gm.DiLoCo(20, 2, overlap_steps=0, flush_on_close=True)
    """
    lines = lines.replace(step, f"        {each_step}\n{step}")
    lines = lines.replace("epochs(10)", f"epochs({epochs})")
    # Each start has another ``each_step``, which is an edit.
    lines = lines.replace(name, f"{name}, algorithm=run, restart=True, {settings}")
    return SETUP + textwrap.dedent(before) + lines


def started(folder: Path, code: str) -> Forked:
    """Run ``code`` as a script in ``folder``."""
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(code)
    with chdir(folder):
        return script(folder / "train.py")


def test_the_example_goes_on_after_a_kill_with_its_steps(tmp_path: Path) -> None:
    """Twice killed, it goes on at once under its own name."""
    for at in (12, 32):
        kill = f"session.global_step == {at} and signal.raise_signal(9)"
        with started(tmp_path, example(kill)) as process:
            assert process.wait() == -signal.SIGKILL
    saved = torch.load(tmp_path / "checkpoint.pt", weights_only=True)
    assert saved["session"]["local_step"] == 30
    with started(tmp_path, example("pass")) as process:
        assert process.wait() == 0
        assert "resumes at local step 30, with the local parameters" in process.stderr
    paths = sorted((tmp_path / "runs/example/rounds").glob("*.json"))
    *records, seal = [json.loads(path.read_bytes()) for path in paths]
    assert seal == {"sealed": True}
    steps = [row["local_step"] for record in records for row in record["participants"]]
    assert steps == [10, 20, 30, 40, 50, 60, 60]  # the last one is the flush
    assert list((tmp_path / "runs/example").glob("leases/*/*.json")) == []


def test_of_two_live_processes_with_one_id_the_newer_goes_on(tmp_path: Path) -> None:
    """The older one's next step says so, and it writes nothing more."""
    settings = "poll_interval=0.05, lease_every=0.2, lease_timeout=60.0"
    code = example("time.sleep(0.02)", settings, epochs=100_000)
    code = code.replace('"runs/example"', repr(str(tmp_path / "run")))
    with started(tmp_path / "older", code) as older:
        older.until(lambda: "joined" in older.stderr)
        with started(tmp_path / "newer", code) as newer:
            newer.until(lambda: "joined" in newer.stderr)
            assert older.wait() == 1
            assert "LearnerReplaced" in older.stderr
            assert "'node-1'" in older.stderr
            assert "learner_id (sessions in one process share the default id)" in older.stderr
            rounds = tmp_path / "run" / "rounds"
            count = len(list(rounds.glob("*.json")))
            newer.until(lambda: len(list(rounds.glob("*.json"))) >= count + 2)
            assert "Replaced" not in newer.stderr
