"""No value in a record makes a command or a node end with a traceback."""

import itertools
import json
import shutil
import time
from contextlib import suppress

import pytest
from tests.session.loop.scripts import Script

import gradientmail as gm
from gradientmail.commands import main

ABSURD = (2**62, 1e308, 1e-308, 0, -1)
OTHER_TYPES = ("x", None, [], {}, [[7]], {"x": 7}, True, 7)
COMMANDS = (
    "status run -v",
    "status run --json",
    "report run",
    "list run",
    "verify run",
    "export run model.safetensors",
    "fork run fork",
)
RECORDS = {
    "manifest": "manifest.json",
    "round": "rounds/*.json",
    "lease": "leases/a/*.json",
    "departure": "departures/*.json",
    "journal": "journal/*/*.json",
    "evaluation": "evaluations/newest/*.json",
    "cursor": "cursors/*/chain/*.json",
    "catalog": "cursors/catalog/*.json",
    "job": "starts/jobs/*/*.json",
}


class Killed(Exception):
    """Makes a node leave without waiting for its rounds."""


def batches(script, session):
    loader = session.shard(script.loader)
    return (rows for _ in session.epochs(100) for rows in loader)


@pytest.fixture(scope="module")
def sound(tmp_path_factory):
    """The run of a node that is still training, and of one that has left."""
    run = tmp_path_factory.mktemp("sound") / "run"
    options = gm.DiLoCo.auto(sync_every=2, fragments=2, sync_warmup=0)
    a, b = Script(), Script()
    with a.session(run, algorithm=options, learner_id="a") as first:
        own = batches(a, first)
        a.step(next(own))
        with b.session(run, learner_id="b") as second:
            other = batches(b, second)
            while first.rounds_seen < 5:
                a.step(next(own))
                b.step(next(other))
                first.step(loss=1.0)
                time.sleep(0.01)
            second.log_evaluation({"val_loss": 0.5})
        while True:  # until the node has deleted no file during the copy
            with suppress(OSError):
                copy = run.with_name("copy")
                shutil.rmtree(copy, ignore_errors=True)
                return shutil.copytree(run, copy, ignore=shutil.ignore_patterns(".tmp"))


def members_of(value, path=()):
    """Each part of a JSON value with its path. Of alike items, only the first counts."""
    yield path, value
    if isinstance(value, dict | list):
        keys = list(value if isinstance(value, dict) else range(len(value)))
        are_alike = isinstance(value, list) or path[-1:] == ("code",)  # it has each test module
        for key in keys[:1] if are_alike else keys:
            yield from members_of(value[key], (*path, key))


def damages_of(record):
    """Each absurd number in place of each number, and another type in place of each part."""
    others = itertools.cycle(OTHER_TYPES)
    for path, value in members_of(record):
        yield path, next(other for other in others if type(other) is not type(value))
        if type(value) in (int, float):
            yield from ((path, number) for number in ABSURD)


def changed(value, path, new):
    if not path:
        return new
    copy = value.copy()
    copy[path[0]] = changed(value[path[0]], path[1:], new)
    return copy


def restart():
    """Take the place of the node that has died, and train for a round if the run allows it."""
    script = Script()
    with suppress(gm.GradientMailError, Killed), script.session("run", learner_id="a") as session:
        for count, rows in enumerate(itertools.islice(batches(script, session), 20)):
            script.step(rows)
            if count == 0:
                joined_at = session.rounds_seen
            if session.rounds_seen > joined_at:
                break
            time.sleep(0.005)
        raise Killed


def crashes(sound, kind, path, new):
    """Damage a copy of the run, and return what raises an error that is not one of ours."""
    for folder in ("run", "fork"):
        shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(sound, "run")
    original = max(sound.glob(RECORDS[kind]))
    file = "run" / original.relative_to(sound)
    file.unlink()
    file.write_text(json.dumps(changed(json.loads(original.read_bytes()), path, new)))
    found = []
    for command in (*COMMANDS, "join"):
        try:
            restart() if command == "join" else main(command.split())
        except Exception as error:
            found.append((path, new, command, repr(error)))
    return found


@pytest.fixture(autouse=True)
def _in_a_folder_without_pauses(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("gradientmail.commands.verify.PAUSE_SECONDS", 0)
    monkeypatch.setattr("gradientmail.commands.runs.overview.SECOND_LOOK_SECONDS", 0)


@pytest.mark.parametrize(
    ("kind", "path", "new"),
    [
        ("round", ("fragment",), 2**62),
        ("round", ("participants", 0, "weight"), 0),
        ("manifest", ("created_at",), 1e308),
        ("job", ("job", "settings"), None),
    ],
)
def test_damage_that_readers_must_catch_is_shown_or_refused(sound, kind, path, new):
    assert crashes(sound, kind, path, new) == []


@pytest.mark.parametrize("kind", RECORDS)
@pytest.mark.full_size
@pytest.mark.timeout(1200)
def test_any_damage_is_shown_or_refused(sound, kind):
    damages = list(damages_of(json.loads(max(sound.glob(RECORDS[kind])).read_bytes())))
    assert damages
    assert [crash for damage in damages for crash in crashes(sound, kind, *damage)] == []
