"""Whatever happens to the nodes, the same line leaves what one undisturbed machine would have."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import chdir, contextmanager, suppress
from dataclasses import asdict, replace
from pathlib import Path
from random import Random

import pytest
import torch
from safetensors.torch import load_file
from tests.integrations import lives
from tests.integrations.lives import Life
from tests.sizes import full_size

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.integrations.launch.supervisor import STARTUP

STATUSES = {signal.SIGKILL: -9, signal.SIGTERM: 143, signal.SIGHUP: 129}


@contextmanager
def nodes_of(trainer):
    """Yields a function that starts some lives together, and returns their exit statuses."""
    python_path = os.pathsep.join(filter(None, [str(STARTUP), os.environ.get("PYTHONPATH")]))
    with subprocess.Popen(
        [sys.executable, lives.__file__, trainer],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"PYTHONPATH": python_path},
        start_new_session=True,
    ) as server:

        def start(*together):
            print(json.dumps([asdict(life) for life in together]), file=server.stdin, flush=True)
            return json.loads(server.stdout.readline())

        try:
            yield start
        finally:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)


def journal(folder, name):
    path = Path(folder, f"{name}.txt")
    return [float(line) for line in path.read_text().split()] if path.exists() else []


def shapes(folder):
    """The paths of a node's files, without their steps, and without the library's own files."""
    paths = (path.relative_to(folder) for path in folder.rglob("*") if path.is_file())
    kept = (str(path) for path in paths if not re.match(r"_|gradientmail|best-round", path.name))
    return sorted(re.sub(r"\d+", "N", path) for path in kept if not path.startswith("_node-"))


def checkpoints(folder):
    """By path, when each file of a checkpoint was written."""
    files = [*folder.rglob("*.ckpt"), *folder.rglob("checkpoint-*/*")]
    return {path: path.stat().st_mtime_ns for path in files}


def best_loss(trainer, out):
    if trainer == "transformers":
        return float(lives.held_out_loss(load_file(out / "model.safetensors")["weight"]))
    weights = [torch.load(path)["state_dict"]["model.weight"] for path in out.rglob("best*.ckpt")]
    return min(float(lives.held_out_loss(weight)) for weight in weights)


def live_through(start, trainer, seed, home, plain):
    random = Random(seed)
    is_shared = seed % 2 == 0
    names = ["a", "b"][: 1 if seed % 4 == 1 else 2]
    has_names = seed % 3 != 1
    folders = {name: home / ("all" if is_shared else name) for name in [*names, "late"]}
    for folder in folders.values():
        folder.mkdir(parents=True, exist_ok=True)
    mailbox = str(home / "run")

    def life(name, **fate):
        batch = random.choice([2, 2, 4, 8]) if Path(mailbox).exists() else lives.PLAIN_BATCH
        return Life(str(folders[name]), mailbox, name if has_names else None, batch, **fate)

    def signals():
        return sorted(
            number for folder in {*folders.values()} for number in journal(folder, "signals")
        )

    expected = []
    for stage in range(3):
        together = []
        for name in random.sample(names, random.randint(1, len(names))):
            number = random.choice([signal.SIGKILL, *STATUSES])
            while_saving = number == signal.SIGKILL and random.random() < 0.5
            at = random.randint(3, 12) if stage else random.randint(26, 52)
            together.append(life(name, signal=number, at=at, while_saving=while_saving))
        print(f"seed {seed}: {together}")
        for ended, status in zip(together, start(*together), strict=True):
            assert status in (0, STATUSES[ended.signal])  # the run may end before the signal comes
            expected += [ended.signal] * bool(status)
        assert signals() == sorted(expected)

    for _ in range(2):  # one may end a little short of the run, if the other's last steps were lost
        assert start(*map(life, names)) == [0] * len(names)
    assert main(["status", mailbox]) == 0
    model = lives.Weights(None)
    if trainer == "lightning":
        model = torch.nn.ModuleDict({"model": model})
    with gm.Session(model, mailbox, callbacks=(), restart=True) as session:
        assert session.progress == 1

    before = checkpoints(home)
    assert start(*map(life, names)) == [0] * len(names)
    assert checkpoints(home) == before
    assert start(life("late")) == [0]
    assert checkpoints(home).items() >= before.items()

    for folder in {folders[name] for name in names}:
        out = folder / "out"
        if trainer == "transformers":  # Lightning also keeps the node's own best file
            assert main(["export", mailbox, str(home / "best.safetensors"), "--best"]) == 0
            exported = load_file(home / "best.safetensors")["weight"]
            is_runs_best = torch.equal(load_file(out / "model.safetensors")["weight"], exported)
            # If rounds were far apart, the node's own checkpoint may be the better one.
            is_own_best = best_loss(trainer, out) == pytest.approx(min(journal(folder, "saved")))
            assert is_runs_best or is_own_best
        lag = 0.1 if trainer == "transformers" else 1e-6  # global weights are not the saved ones
        assert best_loss(trainer, out) <= min(journal(folder, "saved")) + lag
        for own in (out, *out.glob("_node-*")):
            is_checkpoint = re.compile(r"checkpoint-|.*\.ckpt").match
            wanted = [path for path in plain if own == out or is_checkpoint(path)]
            assert set(shapes(own)) == set(wanted)
            assert len(shapes(own)) <= len(wanted)  # a node that came late has one checkpoint


@pytest.fixture(scope="module", params=lives.SCRIPTS)
def trainer(request):
    return request.param


@pytest.fixture(scope="module")
def plain(trainer, tmp_path_factory):
    """The files that the script leaves without the library."""
    folder = tmp_path_factory.mktemp("plain")
    with chdir(folder):
        lives.SCRIPTS[trainer](Life("."))
    assert best_loss(trainer, folder / "out") == pytest.approx(min(journal(folder, "saved")))
    return shapes(folder / "out")


@pytest.fixture(scope="module")
def start(trainer):
    with nodes_of(trainer) as start:
        yield start


@pytest.mark.parametrize("seed", [0, 1, *full_size(2, 3, 4, 5, 6, 7)])
def test_any_history_leaves_the_files_of_the_plain_script(seed, trainer, start, plain, tmp_path):
    live_through(start, trainer, seed, tmp_path, plain)


EDITS = {
    "rate": [0.005, 0.02],
    "decays": [False],
    "constant": [None, 8.0],
    "saves": ["all", "weights", "no buffers"],
    "batch": [4],
}
DAMAGED = [
    "optimizer.pt",
    "scheduler.pt",
    "model.safetensors",
    "gradientmail.*",
    "last*",
    "*.notes",
]


def edited_history(start, trainer, seed, home, *, resume):
    """Edit the script and damage its files between starts. Return the final and the best loss."""
    random = Random(seed)
    home.mkdir()
    life = Life(str(home), str(home / "run"), "a", resume=resume, is_lockstep=True, constant=1.0)
    for stage in range(3):
        number = random.choice([signal.SIGKILL, signal.SIGTERM])
        at = random.randint(4, 14) if stage else random.randint(26, 60)
        assert start(replace(life, signal=number, at=at)) == [STATUSES[number]]
        name = random.choice(list(EDITS))
        life = replace(life, **{name: random.choice(EDITS[name])})
        pattern = random.choice(DAMAGED)
        print(f"seed {seed}: signal {number} at {at}, damaged {pattern}, then {life}")
        for path in (home / "out").rglob(pattern):
            os.truncate(path, path.stat().st_size // 2)
    assert start(life) == [0]
    weights = lives.Weights(life)
    model = torch.nn.ModuleDict({"model": weights}) if trainer == "lightning" else weights
    with gm.Session(model, life.mailbox, callbacks=(), restart=True) as session:
        assert session.progress == 1
    return weights.weight.mean().item(), best_loss(trainer, home / "out")


@pytest.mark.parametrize("seed", [0, 1, *full_size(2, 3, 4, 5, 6, 7)])
def test_a_restart_never_fails_or_ends_worse_for_having_resumed(seed, trainer, start, tmp_path):
    """The gradient is constant, so the final loss differs only if a rate or a step does."""
    last, best = edited_history(start, trainer, seed, tmp_path / "resumed", resume=True)
    new_last, new_best = edited_history(start, trainer, seed, tmp_path / "new", resume=False)
    assert last == pytest.approx(new_last, abs=2e-3)
    assert best <= new_best + 2e-3
