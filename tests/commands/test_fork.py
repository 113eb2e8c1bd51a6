"""A run's history, and the ways back to it: ``status``, ``export --round`` and ``fork``."""

import copy
import json
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file
from tests.patterns.waiting import until

import gradientmail as gm
from gradientmail.algorithm.resolved import read_options
from gradientmail.commands.base import run_option
from gradientmail.features.recipes.classic import Classic
from gradientmail.features.recipes.run import recipe_of
from gradientmail.node.records import ExtendedExchange

PLAIN = {"sync_every": 2, "fragments": 2, "overlap_steps": 0, "outer_lr": 1.0, "outer_momentum": 0}
THIN = {"commit_dtype": "BF16", "full_every": 4}


def model():
    return {name: np.zeros(size, np.float32) for name, size in {"a": 9, "b": 5, "c": 3}.items()}


def count(session, own, steps):
    for _ in range(steps):
        for name in own:
            own[name] += 1
        session.step(samples=10, loss=float(own["a"][0]))


def trained(steps=70, **options):
    """Every value counts the steps. Returns the session's state after 41 steps."""
    own = model()
    with gm.Session(own, "run", algorithm=gm.DiLoCo(**PLAIN | options), learner_id="a") as session:
        count(session, own, 41)
        state = copy.deepcopy(session.state_dict())
        count(session, own, steps - 41)
    return state


def start_of(address):
    own = model()
    assert gm.align(own, address) == -1
    return [float(own[name][0]) for name in "abc"]


@pytest.mark.parametrize(
    ("options", "kept"),
    [
        ({}, [63]),
        ({"keep_every": 10}, [19, 39, 59]),
        ({"keep_every": 0}, []),
        ({"momentum_warmup": 0}, []),
        (THIN, [63]),
    ],
)
@pytest.mark.full_size
def test_status_lists_the_kept_rounds_and_export_takes_them(options, kept, cli):
    trained(**options)
    assert [number for number, _ in cli("status run --json").json["status"]["kept"]] == kept
    for number in (*kept, 67):
        assert cli(f"export run {number}.safetensors --round {number}").status == 0
        assert load_file(f"{number}.safetensors")["c"][0] == number + 1
    gone = cli("export run gone.safetensors --round 10")
    assert gone.status == 1
    assert "".join(f"{kept_round}, " for kept_round in kept) + "67 to 69" in gone.err
    assert cli("verify run").status == 0
    if "full_every" not in options:
        assert len(list(Path("run/blobs/rounds").glob("*/*"))) == 2 * len(kept) + 8


@pytest.mark.full_size
def test_verify_reports_a_damaged_kept_version(cli):
    trained()
    (lost,) = Path("run/blobs/rounds/0000000063").iterdir()
    lost.write_bytes(b"")
    assert lost.name in cli("verify run").out


@pytest.mark.parametrize("options", [THIN, {}])
@pytest.mark.one_case
def test_a_run_of_an_earlier_release_goes_on_keeping_three_older_models(options, cli):
    with gm.Session(own := model(), "run", algorithm=gm.DiLoCo(**PLAIN | options)) as session:
        count(session, own, 4)
    manifest = json.loads(Path("run/manifest.json").read_text())
    del manifest["older_models"]
    Path("run/manifest.json").write_text(json.dumps(manifest))
    with gm.Session(own, "run") as session:
        count(session, own, 66)
    assert [number for number, _ in cli("status run --json").json["status"]["kept"]] == [31, 55, 63]
    assert cli("verify run").status == 0
    assert cli("fork run new --round 40").status == 0
    assert start_of("new")[-1] == 32
    assert json.loads(Path("new/manifest.json").read_text())["older_models"] == 1


@pytest.mark.parametrize("options", [{}, THIN])
@pytest.mark.parametrize(("flags", "last"), [("", 69), ("--round 65", 63), ("--round 3", -1)])
@pytest.mark.one_case
def test_a_fork_begins_with_the_newest_kept_state_up_to_the_round(options, flags, last, cli):
    trained(**options)
    assert cli(f"fork run new {flags}").status == 0
    assert start_of("new") == [max(last, 0), last + 1, last + 1]
    with gm.Session(own := model(), "new") as session:
        assert session.samples_seen == 10 * (last + 1)
        count(session, own, 4)
    assert session.samples_seen == 10 * (last + 5)
    assert cli("verify new").status == 0


@pytest.mark.parametrize("rule", ["Rda", "WeightedMean", "Spectral", "Sum"])
def test_set_knows_every_merge_rule(rule):
    assert run_option(f"merge={rule}") == ("merge", getattr(gm, rule)())


@pytest.mark.full_size
def test_a_fork_takes_other_options(cli):
    trained()
    changes = (
        "sync_every=200 fragments=3 --set delta_dtype=F4 merge=WeightedMean overlap_steps=none"
    )
    assert cli(f"fork run new --set {changes} flush_on_close=true").status == 0
    assert start_of("new") == [69, 70, 70]
    wanted = {"sync_every": 200, "fragments": 3, "overlap_steps": None, "flush_on_close": True}
    expected = gm.DiLoCo(**PLAIN | wanted, delta_dtype="F4", merge=gm.WeightedMean())
    assert (
        gm.DiLoCo.from_json(json.loads(Path("new/manifest.json").read_text())["algorithm"])
        == expected
    )
    for wrong in ("--set sync_every=0", "--round 99"):
        assert cli(f"fork run other {wrong}").status == 2
    assert not Path("other").exists()
    assert cli("fork run new").status == 2
    assert start_of("new") == [69, 70, 70]


@pytest.mark.parametrize(("change", "is_off"), [("outer_lr=0.5", True), ("keep_every=5", False)])
def test_a_fork_says_when_its_options_switch_the_recipe_off(change, is_off, cli):
    gm.Session(model(), "run").close()
    forked = cli(f"fork run new --set {change}")
    assert ("recipe off" in forked.err) is is_off
    stored = json.loads(Path("new/manifest.json").read_text())["algorithm"]
    assert isinstance(recipe_of(read_options(stored).options), Classic) is is_off


@pytest.mark.full_size
def test_a_fork_that_fails_leaves_nothing(cli, monkeypatch):
    trained()

    async def full(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(ExtendedExchange, "create_manifest", full)
    assert cli("fork run new").status == 1
    assert [path for path in Path("new").rglob("*") if path.is_file()] == []


@pytest.mark.full_size
def test_an_old_checkpoint_warns_and_goes_on_in_forks(cli):
    state = trained(keep_every=20)
    heard = []
    with gm.Session(model(), "run", callbacks=[heard.append]) as session:
        session.load_state_dict(state)
    (warning,) = (event for event in heard if isinstance(event, gm.events.CheckpointOutdated))
    assert "gm.fork(<this run's address>, <a new address>, round=40)" in str(warning)
    assert cli("fork run new --round 40").status == cli("fork new newer").status == 0
    for address in ("new", "newer"):
        with gm.Session(own := model(), address, learner_id="a") as session:
            session.load_state_dict(state)
            assert [float(own[name][0]) for name in "ac"] == [39, 41]  # c keeps its local step
            assert session.state_dict()["local_step"] == 41
            count(session, own, 4)
            forked = session.state_dict()
    with gm.Session(model(), "run") as session, pytest.raises(ValueError, match="another run"):
        session.load_state_dict(forked)


@pytest.mark.full_size
def test_fork_and_merge_need_no_pytorch():
    trained(**THIN)
    code = "import sys; sys.modules['torch'] = None; from gradientmail.commands import main; main()"
    subprocess.run([sys.executable, "-c", code, "fork", "run", "new"], check=True)
    heard = []
    own = model()
    with subprocess.Popen(
        [sys.executable, "-c", code, "merge", "new"], stderr=subprocess.PIPE, text=True
    ) as merger:
        try:
            until(lambda: merger.poll() or any(Path("new/claims").rglob("*.json")))  # it closes
            with gm.Session(own, "new", callbacks=[heard.append]) as session:
                count(session, own, 30)
            status = subprocess.run(
                [sys.executable, "-c", code, "status", "new"],
                capture_output=True,
                text=True,
                check=False,
            )
        finally:
            merger.send_signal(signal.SIGTERM)
        assert "left the run at round 29" in merger.stderr.read()
    assert not [event for event in heard if isinstance(event, gm.events.RoundCommitted)]
    assert own["c"][0] == 100
    assert " merges " in status.stdout
    assert [path for path in Path("new/leases").rglob("*") if path.is_file()] == []


def finished_job():
    options = gm.DiLoCo(**PLAIN, total_samples=400)
    with gm.Session(own := model(), "run", algorithm=options) as session:
        count(session, own, 40)
    return float(own["a"][0])


@pytest.mark.parametrize("length", ["", "--set total_samples=400", "--set total_samples=100"])
def test_a_fork_that_could_train_nothing_is_refused(length, cli):
    finished_job()
    ended = cli(f"fork run new {length}")
    assert (ended.status, "--new-job" in ended.err, Path("new").exists()) == (2, True, False)


def test_a_new_job_has_the_weights_and_the_length_of_its_first_node(cli):
    weight = finished_job()
    assert cli("fork run new --new-job").status == 0
    assert cli("fork run new --new-job").status == 2
    assert [row["state"] for row in cli("list new --json").json] == ["idle"]
    with pytest.raises(gm.SchemaMismatch):
        gm.Session(
            {"other": np.zeros(1, np.float32)}, "new", algorithm=gm.DiLoCo.auto(total_samples=5)
        )
    with gm.Session(own := model(), "new", algorithm=gm.DiLoCo.auto(total_samples=100)) as session:
        assert (own["a"][0], session.progress) == (weight, 0)
        count(session, own, 10)
    assert (own["a"][0], session.progress) == (weight + 10, 1)
    assert cli("verify new").status == 0
    assert cli("delete new --yes").status == 0
    assert not Path("new").exists()
