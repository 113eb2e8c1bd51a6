"""Averaged buffers: their precision, masks, and the unit vectors of spectral norm."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import AsyncMock

import pytest
import torch
from safetensors.torch import load_file
from tests.lasting_runs import leave_lasting_run
from torch import nn

import gradientmail as gm
from gradientmail import commands
from gradientmail.algorithm.merging.buffers import MeanStep
from gradientmail.backend.numpy import NumpyBackend
from gradientmail.backend.torch.module import ModuleParameters
from gradientmail.node import joiner
from gradientmail.verification import verify

VARIANCES = torch.logspace(-5, 0.15, 32)
WARNING = "make a variance negative"


def join(model, box, buffers="average", **dtypes):
    algorithm = gm.DiLoCo(1, 1, overlap_steps=0, **dtypes)
    return gm.Session(model, box, algorithm=algorithm, buffers=buffers, poll_interval=0.01)


def committed_variances(folder, **dtypes):
    model = torch.nn.BatchNorm1d(32)
    loaded = torch.nn.BatchNorm1d(32)
    with join(model, folder, **dtypes) as session:
        model.running_var.copy_(VARIANCES)
        session.step(samples=1)
    assert asyncio.run(verify(gm.FilesystemMailbox(folder), backend=NumpyBackend())).holds
    gm.align(loaded, folder, buffers="average")
    return loaded.running_var


@pytest.mark.parametrize("option", ["delta_dtype", "commit_dtype"])
@pytest.mark.parametrize("dtype", ["F4", "F8_E4M3", "BF16"])
@pytest.mark.one_case
def test_small_variances_survive_a_low_precision(option, dtype, tmp_path, caplog):
    found = committed_variances(tmp_path, **{option: dtype})
    torch.testing.assert_close(found, VARIANCES, rtol=0, atol=2e-7)
    assert WARNING not in caplog.text


def test_a_stored_run_keeps_rounding_and_warns(tmp_path, caplog, monkeypatch):
    dtypes = {"delta_dtype": "F4", "commit_dtype": "F4"}
    path = tmp_path / "manifest.json"
    join(torch.nn.BatchNorm1d(32), tmp_path, **dtypes).close()
    monkeypatch.setattr(joiner, "may_be_failed_attempt", AsyncMock(return_value=False))
    manifest = json.loads(path.read_text())
    del manifest["algorithm"]["exact_buffers"]
    path.unlink()
    path.write_text(json.dumps(manifest))
    assert committed_variances(tmp_path, **dtypes).min() == 0.25  # the delta saturates at 0.75
    assert caplog.text.count(WARNING) == 2


@pytest.mark.parametrize(
    ("buffers", "dtype", "stored"),
    [
        ("average", "F4", True),
        ("average", "F32", None),
        ("average", None, None),
        ("local", "F4", None),
    ],
)
def test_only_runs_that_need_precise_buffers_store_that(buffers, dtype, stored, tmp_path):
    join(torch.nn.BatchNorm1d(2), tmp_path, buffers, delta_dtype=dtype).close()
    options = json.loads((tmp_path / "manifest.json").read_text())["algorithm"]
    assert options.get("exact_buffers") is stored
    assert gm.DiLoCo.from_json(options).delta_dtype == dtype


def test_another_precision_of_buffers_is_refused():
    options = gm.DiLoCo().to_json() | {"delta_dtype": {"parameters": "F4", "buffers": "F16"}}
    with pytest.raises(ValueError, match="delta_dtype"):
        gm.DiLoCo.from_json(options)


def test_a_buffer_that_is_not_finite_is_not_published(caplog):
    model = torch.nn.BatchNorm1d(2)
    with join(model, gm.MemoryMailbox(), delta_dtype="F8_E4M3") as session:
        model.running_var[0] = torch.inf
        session.step(samples=1)
    assert model.running_var.tolist() == [1, 1]
    assert "(running_var) were not finite" in caplog.text


@pytest.mark.parametrize(("first", "later"), [(torch.inf, 2.0), (3.0, torch.inf)])
def test_the_run_decides_on_a_buffer_that_is_infinite_at_times(first, later):
    def model(least):
        made = torch.nn.BatchNorm1d(2)
        made.register_buffer("least", torch.tensor(least))
        made.register_buffer("mask", torch.tensor([0, -torch.inf]))
        return made

    box = gm.MemoryMailbox()
    restarted = model(later)
    aligned = model(later)
    leave_lasting_run(join(model(first), box))
    with join(restarted, box) as session:
        restarted.running_var += 1
        session.step(samples=1)
    gm.align(aligned, box, buffers="average")
    assert (restarted.least, aligned.least) == (first, first)
    assert aligned.running_var.tolist() == [2, 2]


@pytest.mark.parametrize(("first", "later"), [(torch.inf, 2.0), (3.0, torch.inf)])
def test_the_run_decides_on_an_infinite_buffer_under_a_wrapper_too(first, later):
    def model(least):
        made = torch.nn.BatchNorm1d(2)
        made.register_buffer("least", torch.tensor(least))
        return made

    box = gm.MemoryMailbox()
    wrapped = torch.optim.swa_utils.AveragedModel(model(later))
    leave_lasting_run(join(model(first), box))
    gm.align(wrapped, box, buffers="average")
    assert wrapped.module.least == first


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("final", [False, True])
@pytest.mark.parametrize("dtypes", [{}, {"delta_dtype": "F4", "commit_dtype": "F4"}], ids=str)
@pytest.mark.one_case
def test_a_16_bit_variance_that_falls_to_zero_is_zero(dtype, final, dtypes, tmp_path):
    """The first mean lies between two 16-bit numbers, so the fp32 master differs from theta."""
    algorithm = gm.DiLoCo(2, 1, overlap_steps=0, quorum_size=2, flush_on_close=final, **dtypes)
    options = {"algorithm": algorithm, "buffers": "average", "poll_interval": 0.01}
    models = [torch.nn.BatchNorm1d(32).to(dtype) for _ in range(2)]
    sessions = [
        gm.Session(model, tmp_path, learner_id=f"n{i}", **options) for i, model in enumerate(models)
    ]

    def train(i):
        first = torch.linspace(0.6, 1.4, 32) + 0.0137 * i
        with sessions[i] as session:
            for variances in (first, first, 0 * first, 0 * first)[: 3 if final else 4]:
                models[i].running_var.copy_(variances)
                session.step(samples=1 + i)

    with ThreadPoolExecutor() as pool:
        list(pool.map(train, range(2)))
    assert gm.align(models[0], tmp_path, buffers="average") == 1
    assert 0 <= models[0].running_var.min() <= models[0].running_var.max() < 2e-6
    assert asyncio.run(verify(gm.FilesystemMailbox(tmp_path), backend=NumpyBackend())).holds


@pytest.mark.parametrize("is_mean", [False, True], ids=["from the master", "from theta"])
def test_verify_accepts_the_mean_of_this_and_of_earlier_versions(is_mean, monkeypatch):
    class Keeping(gm.MemoryMailbox):
        async def delete(self, keys):
            await super().delete([key for key in keys if key.startswith("leases/")])

    box = Keeping()
    model = torch.nn.BatchNorm1d(32).bfloat16()
    with monkeypatch.context() as patch:
        if not is_mean:
            patch.setattr(MeanStep, "_starts_from_theta", lambda *_: False)
        with join(model, box) as session:
            for scale in (300, 0.7, 0.5):  # the second delta is rounded, the third is small
                model.running_var.copy_(torch.linspace(1, 2, 32) * scale)
                model.running_mean.add_(torch.linspace(-9, 9, 32) * scale)
                session.step(samples=1)
    report = asyncio.run(verify(box, backend=NumpyBackend(), swept=False))
    assert (report.violations, report.recomputed) == ((), 3)


@pytest.mark.parametrize("buffers", ["local", "average", None])
def test_a_repair_leaves_no_nan_in_the_statistics(buffers):
    model = torch.nn.BatchNorm1d(2)
    with join(model, gm.MemoryMailbox(), buffers) as session:
        model(torch.full((3, 2), torch.nan))
        model.weight.data.fill_(torch.nan)
        session.step(samples=1)
    assert model.running_mean.tolist() == [0, 0]


@pytest.mark.parametrize("norm", [nn.utils.spectral_norm, nn.utils.parametrizations.spectral_norm])
def test_only_pytorchs_spectral_vectors_are_normalized_and_export_agrees(norm, tmp_path):
    def make():
        model = norm(nn.Linear(4, 4))
        model.register_buffer("own_u", torch.full((4,), 0.5))  # of length 1, too
        return model

    model = make()
    aligned = make()
    with join(model, tmp_path / "run") as session:
        for buffer in model.buffers():
            buffer.fill_(3)
        session.step(samples=1)
    gm.align(aligned, tmp_path / "run", buffers="average")
    assert commands.main(["export", str(tmp_path / "run"), str(tmp_path / "out")]) == 0
    exported = load_file(tmp_path / "out/model.safetensors")
    for tensors in (dict(model.named_buffers()), dict(aligned.named_buffers()), exported):
        for name, _ in model.named_buffers():
            assert tensors[name].tolist() == pytest.approx([3 if name == "own_u" else 0.5] * 4)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_what_cannot_be_averaged_is_copied(dtype):
    def make():
        model = nn.BatchNorm1d(2)
        model.register_buffer("mask", torch.tensor([0, -torch.inf], dtype=dtype))
        model.register_buffer("least", torch.tensor(torch.inf, dtype=dtype))
        model.register_buffer("sparse", torch.eye(2).to_sparse())
        return model

    box = gm.MemoryMailbox()
    with join(model := make(), box) as session:
        model.least.fill_(3)
        model.mask[0] = 1
        session.step(samples=1)
    gm.align(aligned := make(), box)
    assert (aligned.least, aligned.mask.tolist()) == (3, [1, -torch.inf])


def test_a_buffer_with_a_nan_is_refused_with_the_way_out():
    model = nn.Linear(2, 2)
    model.register_buffer("odd", torch.tensor(torch.nan))
    with pytest.raises(ValueError, match=r"odd.*persistent=False"):
        join(model, gm.MemoryMailbox())


def test_statistics_keep_the_steps_after_their_snapshot_and_stay_positive():
    model = nn.BatchNorm1d(3)
    model.running_var.copy_(torch.tensor([5.0, 3.0, 0.5]))
    parameters = ModuleParameters(model)
    parameters.select(parameters.defaults)
    commit, origin = ({"running_var": torch.full((3,), value)} for value in (2.0, 3.0))
    parameters.carry_over(commit, origin, 0.5)
    assert model.running_var.tolist() == [4.0, 2.0, 0.5]
