"""A copy in the order of keys that breaks off has the trained parameters, but no record."""

import shutil

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.commands import main

SAID = "on are missing, although the mailbox holds the parameters of round 4"


@pytest.fixture
def whole(tmp_path):
    model, options = {"w": np.zeros(2, np.float32)}, gm.DiLoCo(1, overlap_steps=0)
    with gm.Session(model, tmp_path / "run", algorithm=options, poll_interval=0.01) as session:
        while session.rounds_seen < 4:
            model["w"] += 1
            session.step(samples=1)
    return tmp_path / "run"


@pytest.fixture
def run(whole):
    for name in ("rounds", "claims"):
        shutil.rmtree(whole / name)
    return whole


def test_a_copy_with_only_the_first_records_is_not_blamed_on_swept_payloads(whole, capsys):
    for record in sorted((whole / "rounds").iterdir())[1:]:
        record.unlink()
    with pytest.raises(gm.PayloadCorrupt, match=SAID):
        gm.align({"w": np.zeros(2, np.float32)}, whole)
    assert main(["verify", str(whole), "--backend", "none"]) == 1
    assert "0000000001.json: missing with all later ones" in capsys.readouterr().out


@pytest.mark.parametrize("use", [lambda *both: gm.Session(*both).close(), gm.align])
def test_loading_warns(run, use, caplog):
    use({"w": np.zeros(2, np.float32)}, run)
    assert SAID in caplog.text


def test_the_commands_report_it(run, capsys, monkeypatch):
    monkeypatch.setattr("gradientmail.commands.verify.PAUSE_SECONDS", 0)
    assert main(["verify", str(run), "--backend", "none"]) == 1
    assert "later ones, though the parameters of round 4 are" in capsys.readouterr().out
    main(["status", str(run)])
    assert "Records are missing or damaged (round 0)" in capsys.readouterr().out
    main(["export", str(run), str(run.parent / "model.safetensors")])
    assert SAID in "".join(capsys.readouterr())


def test_a_session_warns_before_it_makes_a_new_run_over_trained_parameters(run, caplog):
    (run / "manifest.json").unlink()
    gm.Session({"w": np.zeros(2, np.float32)}, run).close()
    assert SAID in caplog.text


def test_a_folder_that_cannot_be_listed_does_not_keep_a_run_from_loading(whole):
    class Closed(gm.FilesystemMailbox):
        async def list(self, prefix, /, *, after=""):
            if prefix == "blobs/rounds/":
                raise PermissionError(prefix)
            return await super().list(prefix, after=after)

    assert gm.align({"w": np.zeros(2, np.float32)}, Closed(whole)) == 4
