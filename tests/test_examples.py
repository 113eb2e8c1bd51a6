"""The example as a newcomer runs it: processes, a folder, a join, a kill, Ctrl-C."""

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from tests.forked import Forked, script
from tests.session.ranks.launch import until
from tests.sizes import full_size

import gradientmail as gm
from gradientmail.commands import main

EXAMPLES = Path(__file__).parents[1] / "examples"
TINY = ["--width", "32", "--depth", "1"]
TIMEOUT_SECONDS = 240.0
# Most of the time goes into importing torch in process after process; other work may slow it.
pytestmark = pytest.mark.timeout(1000)


@pytest.fixture(autouse=True)
def _one_thread(monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")


def command(*arguments: str) -> list[str]:
    """The command line of the example with a tiny model."""
    return [sys.executable, str(EXAMPLES / "byte_lm.py"), *TINY, *arguments]


def example(*arguments: str) -> Forked:
    """The same, forked."""
    return script(*command(*arguments)[1:], parent=True)


def participants(run: Path, after: int = -1) -> Iterator[tuple[int, set[str]]]:
    """Round and learners of every commit after round ``after``."""
    for path in sorted(run.glob("rounds/*.json")):
        if int(path.stem) > after:
            record = json.loads(path.read_bytes())
            yield record["round"], {part["learner"] for part in record["participants"]}


def alive(pid: int) -> bool:
    """Whether the process runs (one that ended and was not waited for does not)."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except FileNotFoundError:
        return False


@pytest.mark.full_size
def test_training_together_is_compared_with_training_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = tmp_path / "run"
    shown = subprocess.run(
        command("--learners", "2", "--steps", "96", "--mailbox", str(run)),
        capture_output=True,
        text=True,
        check=True,
        timeout=TIMEOUT_SECONDS,
    ).stdout

    assert shown.startswith(f"A new run in {run}\n")
    assert len(re.findall(r" 96/96 .* done$", shown, re.MULTILINE)) == 3
    assert shown.count("[#") == 3  # a pipe gets single lines, and the bars only at the end
    together, alone = re.findall(r"^  (?:together|alone) +(\d\.\d{3}) ", shown, re.MULTILINE)
    read = [int(n.replace(",", "")) for n in re.findall(r"([\d,]+) bytes read", shown)]
    # 96 steps of 512 bytes for each. The learners go on until a commit holds that many.
    assert 2 * read[1] == 98_304 <= read[0]
    assert read[0] % 512 == 0
    difference = float(alone) - float(together)
    verdict = "helped" if difference > 0 else "did not help"
    word = "lower" if difference > 0 else "higher"
    assert re.search(rf"^Training together {verdict}: \d\.\d{{3}} {word}\.$", shown, re.MULTILINE)
    # An untrained model has 8 bits per byte. How much of the training is in a commit depends on how
    # many rounds there was time for.
    assert float(together) < 8.0
    assert float(alone) < 6.0

    monkeypatch.syspath_prepend(str(EXAMPLES))
    import byte_lm

    model = byte_lm.Options(str(run), 2, 96, 32, 1).new_model()
    last = gm.align(model, mailbox=gm.FilesystemMailbox(run))
    assert f"after {last + 1} rounds:" in shown
    assert last >= 1
    assert byte_lm.held_out_loss(model) == pytest.approx(float(together), abs=1e-3)
    with gm.Session(model, run, restart=True, callbacks=()) as session:
        assert (session.algorithm.total_samples, session.progress) == (98_304, 1)


@pytest.mark.parametrize(
    ("algorithm", "made"),
    [(gm.DiLoCo.auto(), 3), (gm.DiLoCo.auto(total_samples=6 * 512), 6)],
    ids=["without a length", "with a length"],
)
@pytest.mark.full_size
def test_a_learner_goes_by_its_own_steps_only_in_a_run_without_a_length(
    algorithm, made, tmp_path, monkeypatch
):
    monkeypatch.syspath_prepend(str(EXAMPLES))
    import bars
    import byte_lm

    sent = []
    monkeypatch.setattr(bars.Progress, "send", lambda progress, _: sent.append(progress))
    monkeypatch.setattr(torch, "set_num_threads", lambda _: None)
    with gm.Session(byte_lm.ByteModel(32, 1), tmp_path, algorithm=algorithm, callbacks=()) as first:
        first.state_dict()  # or the run would count as a failed attempt
    byte_lm.learn_together(byte_lm.Options(str(tmp_path), 4, 3, 32, 1, is_new=False), None)
    assert (sent[-1].made, sent[-1].step) == (made, 3)


def test_the_time_left_is_that_of_the_slowest_learner(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(EXAMPLES))
    from bars import Progress, summary

    quick = Progress(step=50, seconds=10, loss=3.0)
    joined_late = Progress(first_step=50, step=60, seconds=20, loss=4.0)
    assert summary([Progress()], 100) == "starting"
    assert summary([quick, joined_late, Progress()], 100) == (
        "3 running, step 50/100, 3.50 bits/byte, about 1 min 20 s left"
    )


@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="looks at processes in /proc")
def test_others_join_and_go_on_after_a_kill_and_ctrl_c_ends_all(tmp_path: Path) -> None:
    run = tmp_path / "run"
    endless = ["--steps", "1000000", "--mailbox", str(run), "--learners"]

    def committed_by(names: set[str], after: int = -1) -> list[int]:
        return [number for number, present in participants(run, after) if present == names]

    def learners(count: int) -> set[str] | None:
        names = {path.name for path in run.glob("leases/*")}
        return names if len(names) == count else None

    with example(*endless, "2") as first:
        founders = first.until(lambda: learners(2))
        first.until(lambda: committed_by(founders))
        with example(*endless, "1") as second:
            everyone = second.until(lambda: learners(3))
            joined = second.until(lambda: committed_by(everyone))[0]

            victim = min(founders)
            os.kill(int(victim.rsplit("-", 1)[1]), signal.SIGKILL)
            second.until(lambda: committed_by(everyone - {victim}, after=joined))

            for process in (first, second):
                process.send_signal(signal.SIGINT)
            assert [first.wait(), second.wait()] == [130, 130]
            outputs = [first.stdout, second.stdout]
            until(lambda: not any(alive(int(name.rsplit("-", 1)[1])) for name in everyone))
    assert outputs[0].startswith("A new run in")
    assert outputs[1].startswith("Joining the run in")
    assert all(output.endswith("\nStopped.\n") for output in outputs)


@pytest.mark.full_size
def test_twins_of_two_frameworks_join_one_run(tmp_path: Path) -> None:
    run = tmp_path / "run"
    options = [str(run), "--rounds", "16", "--learners", "2"]
    # MLX gets a new interpreter, which has not imported PyTorch.
    mlx = [sys.executable, EXAMPLES / "mlx_learner.py"]
    with script(EXAMPLES / "torch_learner.py", *options) as twin:
        by_mlx = subprocess.check_output([*mlx, *options], text=True, timeout=TIMEOUT_SECONDS)
        assert twin.wait() == 0
        shown = [twin.stdout, by_mlx]
    for framework, lines in zip(("PyTorch", "MLX"), shown, strict=True):
        found = re.fullmatch(
            r"[a-z0-9-]+ waits until 2 are there\n"
            rf"[a-z0-9-]+ trains in {framework}, from round 0 on\n"
            r"round (\d+): (\d\.\d{3}) bits per byte of held-out text\n",
            lines,
        )
        assert found, lines
        assert int(found[1]) >= 15
        assert float(found[2]) < 8.0
    # Who comes back when the run has its rounds trains no more.
    rounds = sorted(run.glob("rounds/*.json"))
    again = subprocess.check_output(
        [*mlx, run, "--rounds", "16"], text=True, timeout=TIMEOUT_SECONDS
    )
    assert again.splitlines()[-1].startswith(f"round {len(rounds) - 1}: ")
    assert sorted(run.glob("rounds/*.json")) == rounds
    with script(EXAMPLES / "torch_learner.py", tmp_path / "b", "--learners", "2") as waiting:
        waiting.until(lambda: "waits until 2 are there" in waiting.stdout)
        # Ctrl-C while an event loop is being made has Python itself say so.
        waiting.until(lambda: any(tmp_path.glob("b/barriers/*/*")))
        waiting.send_signal(signal.SIGINT)
        assert waiting.wait() == 130
        said = waiting.stdout.splitlines()[1:]
        assert said == ["stopped; start it again with the same line to go on"]
        assert "Traceback" not in waiting.stderr
    twins = {lines.split(" ", 1)[0] for lines in shown}
    assert twins in dict(participants(run)).values()


def held_out_losses(process) -> list[float]:
    return [float(loss) for loss in re.findall(r"held-out loss (\S+)", process.stdout)]


@pytest.mark.full_size
def test_pretraining_on_two_nodes_goes_on_after_a_kill_and_a_signal(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run = tmp_path / "run"
    tokens = f"--tokens={10**9}"

    def node(name):
        own = (
            {"a": "--node", "b": "--name"}[name],
            name,
            "--out",
            name,
            "--save-every=20",
            "--batch-size=4",
        )
        return script(EXAMPLES / "pretrain.py", run, "--tiny", tokens, *own)

    def wait_for_a_round_of(*names):
        last = max((number for number, _ in participants(run)), default=-1)
        a.until(lambda: set(names) in dict(participants(run, after=last)).values())

    with node("a") as a:
        with node("b") as killed:
            wait_for_a_round_of("a", "b")
            killed.until(Path("b/checkpoint.pt").exists)
        with node("b") as b:
            b.until(lambda: "resuming after step" in b.stdout)
            wait_for_a_round_of("a", "b")
            b.send_signal(signal.SIGTERM)
            assert b.wait() == 143
        a.until(lambda: min(held_out_losses(a)) < 4)
        assert main(["stop", str(run)]) == 0
        assert a.wait() == 4
        first, *_, last = held_out_losses(a)
    assert last < 4 < first
    saved = torch.load("a/model.pt")
    committed = {name: torch.zeros_like(tensor).numpy() for name, tensor in saved.items()}
    gm.align(committed, run)
    assert all((saved[name].numpy() == array).all() for name, array in committed.items())

    run = tmp_path / "another"
    tokens = "--tokens=5000"
    with node("a") as again:  # finds the checkpoint of the first run
        assert again.wait() == 0
        assert "; 100% done" in again.stderr


@pytest.mark.parametrize(
    "line",
    [
        ["torch_learner.py", "--rounds=1000000"],
        *full_size(["byte_lm.py", *TINY, "--steps=1000000", "--learners=1", "--mailbox"]),
        *full_size(["spot.py", "--node=0", "--checkpoints=.", "--shards=10000", "--steps=5"]),
    ],
    ids=lambda line: line[0],
)
def test_an_example_ends_when_it_is_asked_to(line, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with script(EXAMPLES / line[0], *line[1:], "run", parent=True) as process:
        process.until(lambda: list(participants(tmp_path / "run")))
        assert main(["stop", "run"]) == 0
        assert process.wait() == 0


def test_the_spot_node_resumes_after_sigterm_and_finishes_every_shard(tmp_path: Path) -> None:
    run = tmp_path / "run"
    node = (EXAMPLES / "spot.py", run, "--node", 0, "--checkpoints", tmp_path, "--steps", 5)
    with script(*node, "--shards", 10_000) as first:
        first.until((tmp_path / "node-0.pt").exists)
        first.send_signal(signal.SIGHUP)
        first.send_signal(signal.SIGTERM)
        assert first.wait() == 143
    shards = len(list(run.glob("units/*"))) + 2
    with script(*node, "--shards", shards) as second:
        assert second.wait() == 0
        assert "resumes" in second.stdout
    assert (tmp_path / "model.pt").exists()
    assert len(list(run.glob("queue/done/*"))) == shards


def test_options_that_no_learner_can_have_are_named() -> None:
    with script(EXAMPLES / "byte_lm.py", "--width", "100") as wrong:
        assert wrong.wait() == 2
        assert wrong.stderr.endswith("--width must be a multiple of 32, not 100\n")


@pytest.mark.parametrize("example", ["byte_lm", "mlx_learner", "pretrain", "spot", "torch_learner"])
def test_help_is_shown_in_any_locale(example: str) -> None:
    with script(EXAMPLES / f"{example}.py", "--help") as done:
        assert done.wait() == 0
        assert done.stdout.startswith("usage:")
        assert done.stdout.isascii()
