"""A session that has the optimizer recovers from a NaN, and fails if that does not help."""

import math
import time

import pytest
import torch
from safetensors.torch import load_file
from tests.session.loop.scripts import ROWS, Script, values

import gradientmail as gm

WAITING = gm.DiLoCo(2, 1, overlap_steps=0, flush_on_close=True)
OPTIMIZERS = {
    "AdamW": {},
    "Adagrad": {},
    "SGD": {"lr": 0.01, "momentum": 0.9},
    "RMSprop": {},
}


def train(script, steps, is_spoiled, algorithm=WAITING, **options):
    store = gm.MemoryMailbox()
    with script.session(
        store, algorithm=algorithm, ema=script.average, ema_decay=0.5, **options
    ) as session:
        for step in session.steps(steps, every=()):
            script.step(ROWS * (math.nan if is_spoiled(step) else 1))
            for average, weight in zip(
                script.average.parameters(), script.model.parameters(), strict=True
            ):
                average.data.lerp_(weight.data, 0.5)
            time.sleep(0.001)
    return session


def repairs(script):
    return [event for event in script.events if isinstance(event, gm.events.ParametersNotFinite)]


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_after_a_nan_the_node_contributes_again(kind):
    script = Script()
    script.optimizer = getattr(torch.optim, kind)(script.model.parameters(), **OPTIMIZERS[kind])
    session = train(script, 100, lambda step: step == 10, buffers="local")
    (repair,) = repairs(script)
    assert "recover_from_nan=False" in str(repair)
    assert session.samples_seen >= 96
    assert values(script.model).isfinite().all(), "nor are the running statistics"
    assert values(script.average).isfinite().all()


def test_nans_with_merged_steps_between_them_are_no_reason_to_fail():
    script = Script()
    script.optimizer = torch.optim.Adam(script.model.parameters())
    train(script, 300, lambda step: step % 50 == 10)
    assert len(repairs(script)) == 6


def test_the_node_makes_up_for_its_discarded_steps(tmp_path):
    script = Script()
    script.optimizer = torch.optim.Adam(script.model.parameters())
    algorithm = gm.DiLoCo(10, 1, overlap_steps=0, sync_warmup=0, flush_on_close=True)
    session = train(script, 100, lambda step: step in (15, 45, 75), algorithm, rescue_dir=tmp_path)
    assert (len(script.rates), session.progress) == (130, 1)


def test_a_node_fails_at_the_fourth_nan_in_a_row(tmp_path):
    script = Script()
    with pytest.raises(gm.TrainingIncomplete, match="NaN") as raised:
        train(script, 1000, lambda step: step >= 10, rescue_dir=tmp_path)
    assert len(repairs(script)) == 4
    assert len(script.rates) < 30
    assert all(weight.isfinite().all() for weight in load_file(raised.value.path).values())


def test_without_recovery_the_state_stays_and_the_lost_steps_do_not_finish_the_run(tmp_path):
    script = Script()
    script.optimizer = torch.optim.Adam(script.model.parameters())
    with pytest.raises(gm.TrainingIncomplete, match="held 25%"):
        train(script, 40, lambda step: step == 10, recover_from_nan=False, rescue_dir=tmp_path)
    assert len(script.rates) == 40
    assert "was not restored" in str(repairs(script)[0])
    assert script.events[-1].progress == 0.25
