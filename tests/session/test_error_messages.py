"""Errors name the mistake, keep secrets, and survive the way to another process."""

import pickle

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.core.exchange.layout import round_key


@pytest.mark.parametrize("call", [gm.Session, gm.align])
def test_swapped_arguments_get_the_right_order(call, tmp_path):
    with pytest.raises(TypeError, match="The model is the first argument"):
        call(str(tmp_path), {"w": np.zeros(2, np.float32)})


@pytest.mark.parametrize("call", [gm.open_mailbox, gm.FilesystemMailbox])
@pytest.mark.parametrize("end", ["", " ", "\n", "#"])
@pytest.mark.parametrize("secret", ["hidden", "hidden/hidden"])
def test_no_error_repeats_a_secret(call, secret, end):
    with pytest.raises(ValueError) as caught:
        call(f"s3://key:{secret}@bucket/run{end}")
    assert "hidden" not in str(caught.value)


def test_a_missing_extra_can_be_pickled():
    error = gm.errors.MissingExtra("s3", "boto3")
    error.add_note("on rank 1")
    found = pickle.loads(pickle.dumps(error))
    assert (str(found), found.extra, found.__notes__) == (str(error), "s3", ["on rank 1"])


def test_align_and_export_name_damaged_newest_records(tmp_path, caplog, capsys):
    model = {"w": np.zeros(2, np.float32)}
    run = tmp_path / "run"
    algorithm = gm.DiLoCo(1, 1, overlap_steps=0, keep_every=0)
    with gm.Session(model, run, algorithm=algorithm, poll_interval=0.01) as session:
        for _ in range(10):
            model["w"] += 1
            session.step(samples=1)
    (run / round_key(9)).write_bytes(b"")
    assert gm.align(model, run) == 8
    assert f"{round_key(9)} cannot be read" in caplog.text
    for number in range(4, 9):
        (run / round_key(number)).write_bytes(b"")
    with pytest.raises(gm.PayloadCorrupt, match=f"{round_key(4)} cannot be read"):
        gm.align(model, run)
    assert main(["export", str(run), str(tmp_path / "out")]) == 1
    assert f"{round_key(4)} cannot be read" in capsys.readouterr().err
