"""The commands name what is damaged in a run, and show the rest."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from tests.commands.histories import history, plant

import gradientmail as gm
from gradientmail.core.exchange import layout


@pytest.mark.parametrize("line", ["status run", "report run", "export run out", "stop run"])
def test_a_lost_manifest_is_named(line, recorded, cli):
    (recorded / layout.MANIFEST).unlink()
    ended = cli(line)
    assert ended.status == 1
    assert "manifest.json is gone" in ended.out + ended.err


def test_status_prints_json_for_a_damaged_manifest(recorded, cli):
    plant(layout.MANIFEST, b"")
    found = cli("status run --json").json
    assert (found["url"], found["status"], len(found["problems"])) == ("run", None, 1)


def claim(number):
    shutil.rmtree("run/claims")
    if number is not None:
        plant(layout.claim_key(number, 1), b"{}")


@pytest.mark.parametrize("gone", [range(5), range(1, 70)], ids=["first", "middle"])
@pytest.mark.parametrize("claimed", [None, 2, 99, 100])
@pytest.mark.one_case
def test_the_newest_round_is_found_without_old_records(gone, claimed, cli):
    history(100)
    claim(claimed)
    for number in gone:
        Path("run", layout.round_key(number)).unlink()
    assert cli("status run --json").json["status"]["round"] == 99
    assert [cli(f"stop run --at-round {number}").status for number in (99, 100)] == [2, 0]
    assert f"{len(gone)} records" in cli("report run").err
    assert f"{len(gone)} records" in Path("run.html").read_text("utf-8")


@pytest.mark.parametrize("claimed", [None, 36, 39, 40])
@pytest.mark.one_case
def test_damaged_newest_records_are_named(claimed, cli):
    history()
    cli("stop run --at-round 99")
    claim(claimed)
    for number in (38, 39):
        plant(layout.round_key(number), b"{")
    assert cli("status run --json").json["status"]["damaged"] == [38, 39]
    assert layout.round_key(39) in cli("stop run").err
    assert cli("stop run --cancel").status == 0
    assert "2 records" in cli("report run").err


@pytest.mark.parametrize(("number", "newest"), [(140, 140), (141, 39)])
def test_an_object_far_beyond_the_last_round_is_no_record(number, newest, cli):
    history()
    claim(None)
    plant(layout.round_key(number), b"")
    assert cli("status run --json").json["status"]["round"] == newest


def test_the_record_of_another_run_is_not_charted(cli):
    history(3, run="another")
    assert "3 records" in cli("report run").err


@pytest.mark.parametrize("kept", [0, 1])
def test_a_copy_that_broke_off_has_parameters_but_no_records(kept, cli, caplog):
    model = {"w": np.zeros(2, np.float32)}
    options = gm.DiLoCo(1, overlap_steps=0, keep_every=0)
    with gm.Session(model, "run", algorithm=options, poll_interval=0.01) as session:
        while session.rounds_seen < 4:
            session.step(samples=1)
    shutil.rmtree("run/claims")
    for record in sorted(Path("run/rounds").iterdir())[kept:]:
        record.unlink()
    (violation,) = (x for x in verified(cli) if x["invariant"] == "records")
    assert violation["key"] == layout.round_key(kept)
    assert "parameters of round 4" in cli("export run out").err
    if kept:
        with pytest.raises(gm.PayloadCorrupt, match="parameters of round 4"):
            gm.align(model, "run")
    else:
        assert cli("status run --json").json["status"]["damaged"] == [0]
        gm.align(model, "run")
        gm.Session(model, "run").close()
        assert caplog.text.count("parameters of round 4") == 2
        assert Path("run/blobs/rounds/0000000004").exists(), "it was taken for a failed attempt"


def verified(cli):
    return cli("verify run --backend none --json").json["violations"]
