"""No value in a record makes a command end with a traceback."""

import json
import shutil
import time

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.commands import main

ABSURD = (2**62, 1e308, 1e-308, 0, -1)
COMMANDS = ("status -v", "status --json", "report", "list", "verify")


@pytest.fixture(scope="module")
def sound(tmp_path_factory):
    """A run of two nodes, with their leases, a cursor, evaluations and a departure."""
    run = tmp_path_factory.mktemp("sound") / "run"
    options = gm.DiLoCo.auto(total_samples=1000, sync_every=2, fragments=2, sync_warmup=0)
    models = [{name: np.ones(4, np.float32) for name in "vw"} for _ in range(2)]
    with gm.Session(models[0], run, algorithm=options, learner_id="a") as first:
        with gm.Session(models[1], run, learner_id="b") as second:
            for batch in first.batches([np.ones(1)] * 8):
                for session, model in zip((first, second), models, strict=True):
                    model["w"] *= 0.9 * batch
                    session.step(samples=1, loss=1.0, metrics={"val_loss": 1.0})
                time.sleep(0.01)
                if first.rounds_seen >= 5:
                    break
            second.log_evaluation({"val_loss": 0.5})
        return shutil.copytree(run, run.with_name("copy"), ignore=shutil.ignore_patterns(".tmp"))


def numbers_in(value, path=()):
    """The path to each number in a JSON value. Of a list, only the first item counts."""
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value))[:1]:
            yield from numbers_in(value[key], (*path, key))
    elif type(value) in (int, float):
        yield path


def changed(value, path, number):
    if not path:
        return number
    copy = value.copy()
    copy[path[0]] = changed(value[path[0]], path[1:], number)
    return copy


@pytest.mark.parametrize(
    "pattern",
    [
        "manifest.json",
        "rounds/*.json",
        "leases/a/*.json",
        "departures/*.json",
        "journal/*/*.json",
        "evaluations/*/*.json",
    ],
)
@pytest.mark.parametrize("number", ABSURD)
@pytest.mark.each_value
def test_an_absurd_number_is_shown_or_refused(sound, pattern, number, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("gradientmail.commands.verify.PAUSE_SECONDS", 0)
    run = shutil.copytree(sound, tmp_path / "run")
    file = max(run.glob(pattern))
    record = json.loads(file.read_bytes())
    crashes = []
    paths = list(numbers_in(record))
    assert paths
    for path in paths:
        file.unlink()
        file.write_text(json.dumps(changed(record, path, number)))
        for command in COMMANDS:
            try:
                main([*command.split(), str(run)])
            except Exception as error:
                crashes.append((path, command, repr(error)))
    assert crashes == []
