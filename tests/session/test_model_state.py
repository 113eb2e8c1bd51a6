"""A run holds the buffers and frozen parameters that training changes."""

import asyncio
import copy
import errno
import json
import math
import os
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from tests.session.job.faults import IMPATIENT, PATIENT, Unreliable, leave_quickly
from tests.session.models import QUICK, together
from torch import nn

import gradientmail as gm
from gradientmail import commands
from gradientmail.backend.numpy import NumpyBackend
from gradientmail.backend.torch.module import ModuleParameters
from gradientmail.mailbox.wrapped import WrappedMailbox
from gradientmail.verification import verify

WAITING = gm.DiLoCo.auto(sync_every=2, sync_warmup=0, fragments=2, overlap_steps=0)


@pytest.fixture(autouse=True)
def _own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Stateful(nn.Module):
    """Has statistics, a teacher, buffers of several dtypes, and a base that never changes."""

    def __init__(self, queue=4):
        super().__init__()
        torch.manual_seed(0)
        self.base = nn.Linear(4, 4).requires_grad_(False)
        self.norm = nn.BatchNorm1d(4)
        self.student = nn.Linear(4, 2)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)
        self.register_buffer("queue", torch.zeros(queue, dtype=torch.bfloat16))
        self.register_buffer("least", torch.tensor(torch.inf, dtype=torch.float64))
        self.register_buffer("mask", torch.ones(3, dtype=torch.bool))
        self.register_buffer("ranges", torch.empty(0))
        self.register_buffer("cache", torch.zeros(1), persistent=False)

    def train_step(self, optimizer, step, seed=0):
        rows = torch.randn(8, 4, generator=torch.Generator().manual_seed(1000 * seed + step))
        optimizer.zero_grad()
        (self.student(self.norm(self.base(rows))) - 1).square().mean().backward()
        optimizer.step()
        self.teacher.weight.lerp_(self.student.weight.detach(), 0.1)
        self.queue[step % len(self.queue)] = rows[0, 0]
        self.least = torch.minimum(self.least, rows.min())
        self.ranges = rows.amax(0)
        self.cache += 1
        if step == 5:
            self.mask[1] = False


def trained(steps, model=None, *, mailbox="run", after_step=lambda *_: None, **options):
    model = model or Stateful()
    optimizer = torch.optim.SGD([each for each in model.parameters() if each.requires_grad], 0.05)
    with gm.Session(model, mailbox, **{"algorithm": WAITING, **QUICK, **options}) as session:
        for step in range(steps):
            model.train_step(optimizer, step)
            session.step(samples=8)
            after_step(session, step)
    return model


def aligned(mailbox="run"):
    gm.align(model := Stateful(), mailbox)
    return model.state_dict()


def exported(*flags):
    assert commands.main(["export", "run", "out.safetensors", *flags]) == 0
    return load_file("out.safetensors")


def assert_equal(found, expected):
    torch.testing.assert_close(dict(found), dict(expected), rtol=0, atol=0)


def without_base(state):
    return {name: tensor for name, tensor in state.items() if not name.startswith("base.")}


def stored_states():
    return sorted(Path("run/blobs/states").glob("*/*"))


def test_a_replacement_align_export_and_a_fork_get_the_last_steps_state():
    last = {}
    model = Stateful()
    trained(9, model, after_step=lambda *_: last.update(copy.deepcopy(model.state_dict())))
    state = model.state_dict()
    for name in ("teacher.weight", "queue", "least", "mask", "ranges", "norm.num_batches_tracked"):
        assert torch.equal(state[name], last[name]), name
    assert commands.main(["fork", "run", "fork"]) == 0
    for found in (aligned(), aligned("fork"), trained(0).state_dict()):
        assert_equal(found, state)
    unchanged = {"teacher.bias"}
    assert_equal(exported(), {k: v for k, v in without_base(state).items() if k not in unchanged})
    assert model.cache == 9


def test_two_nodes_agree_while_they_train_and_end_with_one_nodes_state():
    models = [Stateful(), Stateful()]
    options = {"sync_every": 2, "fragments": 1, "overlap_steps": 0, "quorum_size": 2}
    algorithm = gm.DiLoCo.auto(total_samples=2 * 8 * 12, sync_warmup=0, **options)
    counts = [[], []]

    def train(index):
        model = models[index]
        model.register_buffer("codes", torch.zeros(2, dtype=torch.int32))
        optimizer = torch.optim.SGD(model.student.parameters(), 0.05)
        with gm.Session(
            model, "run", algorithm=algorithm, learner_id=f"n{index}", **QUICK
        ) as session:
            model.codes += index + 1  # as if it were initialized from the first batch
            step = 0
            while not session.stopping:
                model.train_step(optimizer, step, index)
                session.step(samples=8)
                counts[index].append(int(model.codes[0]))
                step += 1
                time.sleep(0.02)

    together(lambda: train(0), lambda: train(1))
    assert_equal(models[0].state_dict(), models[1].state_dict())
    assert counts[0][-3] == counts[1][-3]
    assert counts[0][-3] in (1, 2)
    assert not models[0].mask[1]


def test_what_never_changes_is_never_uploaded():
    model = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 1))
    with gm.Session(model, "run", algorithm=WAITING, **QUICK) as session:
        for _ in range(4):
            model[1].weight.data += 1
            session.step(samples=1)
    assert not Path("run/blobs/states").exists()


def test_a_large_state_is_uploaded_seldom_and_is_whole_at_the_end():
    model = trained(20, Stateful(queue=2**20))
    records = [json.loads(path.read_text()) for path in sorted(Path("run/rounds").iterdir())]
    versions = {record["state"]["payload"]["key"] for record in records if "state" in record}
    assert len(records) >= 20
    assert 1 <= len(versions) <= 3
    gm.align(other := Stateful(queue=2**20), "run")
    assert other.queue[:20].all()
    assert_equal(other.state_dict(), model.state_dict())


def test_old_states_are_deleted_and_the_best_one_stays():
    def evaluate(session, step):
        session.log_evaluation({"val_loss": abs(step - 7)})

    trained(40, after_step=evaluate)
    assert len(stored_states()) < 14
    assert 3 <= exported("--best")["norm.num_batches_tracked"] <= 9
    assert exported()["norm.num_batches_tracked"] == 40
    assert asyncio.run(verify(gm.FilesystemMailbox("run"), backend=NumpyBackend())).holds


def test_a_damaged_state_is_an_error_and_verify_names_it():
    trained(4)
    newest = stored_states()[-1]
    newest.unlink()
    with pytest.raises(gm.PayloadCorrupt, match="blobs/states"):
        aligned()
    report = asyncio.run(verify(gm.FilesystemMailbox("run"), backend=NumpyBackend()))
    assert [newest.name in violation.key for violation in report.violations] == [True]


def test_local_buffers_are_neither_offered_nor_loaded():
    trained(6, buffers="local")
    assert not Path("run/blobs/states").exists()
    assert trained(2).norm.num_batches_tracked == 2
    assert trained(0, buffers="local").norm.num_batches_tracked == 0


def test_a_run_for_published_nodes_keeps_their_schema_and_still_has_the_statistics():
    model = trained(4, algorithm=gm.DiLoCo(2, 1, overlap_steps=0, momentum_warmup=0))
    assert "averaged" not in json.loads(Path("run/manifest.json").read_text())
    assert model.norm.running_mean.any()
    assert_equal(aligned(), model.state_dict())


@pytest.mark.parametrize("has_moved_on", [False, True])
def test_a_checkpoint_has_the_state_unless_the_run_has_a_newer_one(has_moved_on):
    model = Stateful()
    optimizer = torch.optim.SGD(model.student.parameters(), 0.05)
    rare = gm.DiLoCo.auto(sync_every=4, sync_warmup=0, fragments=1, overlap_steps=0)
    with suppress(MemoryError), gm.Session(model, "run", algorithm=rare, **QUICK) as session:
        for step in range(7):
            model.train_step(optimizer, step)
            session.step(samples=8)
        torch.save(session.state_dict(), "session.pt")
        raise MemoryError
    if has_moved_on:
        model = trained(9, algorithm=None)
    with gm.Session(resumed := Stateful(), "run", **QUICK) as session:
        session.load_state_dict(torch.load("session.pt", weights_only=True))
        assert_equal(resumed.state_dict(), model.state_dict())


def test_a_nan_in_the_state_is_replaced_and_never_shared():
    model = Stateful()

    def spoil(_, step):
        if step == 6:
            model.student.weight.data.fill_(torch.nan)

    trained(14, model, after_step=spoil)
    assert model.teacher.weight.isfinite().all()
    assert_equal(aligned(), model.state_dict())


def test_the_rescue_file_has_the_state(monkeypatch):
    leave_quickly(monkeypatch)
    model = Stateful()
    store = Unreliable()

    def delete_run(_, step):
        if step == 6:
            store.strike("lost")

    with pytest.raises(gm.RunLost) as raised:
        trained(9, model, mailbox=store, after_step=delete_run, lease_timeout=1.0)
    rescued = load_file(raised.value.path)
    assert not rescued["mask"][1]
    for name in ("teacher.weight", "queue", "norm.running_var"):
        assert torch.equal(rescued[name], model.state_dict()[name]), name


def test_a_numpy_models_tables_are_in_the_run_and_a_new_array_is_refused():
    def make():
        return {"w": np.ones(3, np.float32), "table": np.zeros(3, np.int16)}

    with gm.Session(model := make(), "run", algorithm=WAITING, **QUICK) as session:
        model["table"][1] = 7
        session.step(samples=1)
    gm.align(other := make(), "run")
    assert other["table"].tolist() == [0, 7, 0]
    session = gm.Session(model, "run", **QUICK)
    model["new"] = np.ones(2, np.float32)
    with pytest.raises(ValueError, match="'new' was added"), session:
        [session.step(samples=1) for _ in range(9)]


@pytest.mark.parametrize("is_given", [True, False], ids=["optimizer=", "found at its first step"])
def test_parameters_outside_the_model_are_in_the_run(is_given):
    def start(steps, seed):
        torch.manual_seed(seed)
        model, head = nn.Linear(4, 4), nn.Linear(4, 1)
        optimizer = torch.optim.SGD([*model.parameters(), *head.parameters()], 0.1 if steps else 0)
        given = {"optimizer": optimizer} if is_given else {}
        with gm.Session(model, "run", algorithm=WAITING, **given, **QUICK) as session:
            assert session.rounds_seen >= -1
            for _ in range(max(steps, 1)):
                head(model(torch.ones(4))).square().backward()
                optimizer.step()
                optimizer.zero_grad()
                session.step(samples=1)
        return model, head

    model, head = start(6, seed=0)
    gm.align(other := nn.Linear(4, 4), "run")
    assert_equal(other.state_dict(), model.state_dict())
    assert_equal(exported(), model.state_dict())
    torch.testing.assert_close(start(0, seed=1)[1].weight, head.weight, rtol=0, atol=0.1)


def test_a_lazy_buffer_is_in_the_run():
    def make():
        return nn.Sequential(nn.Linear(2, 2), nn.LazyBatchNorm1d(affine=False))

    with gm.Session(model := make(), "run", algorithm=WAITING, **QUICK) as session:
        for _ in range(6):
            model(torch.randn(4, 2))
            session.step(samples=4)
    gm.align(other := make(), "run")
    assert_equal(other.state_dict(), model.state_dict())


@pytest.mark.parametrize(
    ("own", "expected"),
    [([0, 1, 2, 3], [0, 1, 2, 3]), ([0], [0, 1, 2]), ([5, 6, 7, 8], [0, 1, 2])],
    ids=["a longer cache", "a shorter one", "other values"],
)
def test_the_runs_state_never_shortens_a_cache(own, expected):
    def with_table(rows):
        model = nn.Linear(2, 2)
        model.register_buffer("table", torch.tensor(rows)[None, :, None])
        return model

    with gm.Session(model := with_table([0]), "run", algorithm=WAITING, **QUICK) as session:
        model.table = with_table([0, 1, 2]).table
        session.step(samples=1)
    gm.Session(late := with_table(own), "run", **QUICK).close()
    assert late.table.flatten().tolist() == expected


def test_a_buffer_that_was_none_is_made_on_the_models_device():
    model = nn.Linear(2, 2)
    model.register_buffer("center", None)
    parameters = ModuleParameters(model)
    model.to("meta")
    parameters.write_state({"center": np.ones(2, np.float32)})
    assert model.center.is_meta


class Merging(nn.Linear):
    """Adds its adapter to its frozen weight in eval mode, as loralib's layers do."""

    def __init__(self):
        torch.manual_seed(0)
        super().__init__(2, 2, bias=False)
        self.weight.requires_grad = False
        self.adapter = nn.Parameter(torch.zeros(2, 2))
        self.merged = False

    def train(self, mode=True):
        if self.merged == mode:
            self.weight.data += self.adapter.data * (-1 if mode else 1)
            self.merged = not mode
        return super().train(mode)


def test_align_reaches_a_merged_adapter_or_raises():
    with gm.Session(model := Merging(), "run", algorithm=WAITING, **QUICK) as session:
        model.adapter.data += 1
        session.step(samples=1)
    gm.align(other := Merging().eval(), "run")
    torch.testing.assert_close(other.weight, model.eval().weight)
    (stuck := Merging()).merged = True
    with pytest.raises(ValueError, match="Unmerge"):
        gm.align(stuck, "run")


class NearlyFull(WrappedMailbox):
    """While it ``is_full``, it has room for the rounds, but not for the model's state."""

    def __init__(self, inner):
        super().__init__(inner)
        self.is_full = False
        self.refused = 0
        self.most_refusals = math.inf

    async def around(self, call, act):
        is_state = call.operation == "put_if_absent" and call.key.startswith("blobs/states")
        if is_state and self.is_full and self.refused < self.most_refusals:
            self.refused += 1
            raise OSError(errno.ENOSPC, "No space left on device")
        return await act()


def counting_job(model, store, *, full_at=None, **options):
    """Make a job's 20 steps, each of which adds 1 to a buffer."""
    algorithm = replace(WAITING, total_samples=20)
    with gm.Session(model, store, algorithm=algorithm, restart=True, **options) as session:
        while not session.stopping:
            model.weight.data += 0.01
            model.steps += 1
            if model.steps[0] == full_at:
                store.is_full = True
            session.step(samples=1)


def counter():
    model = nn.Linear(2, 2)
    model.register_buffer("steps", torch.zeros(3))
    return model


def violations():
    return asyncio.run(verify(gm.FilesystemMailbox("run"), backend=NumpyBackend())).violations


def test_a_node_whose_buffers_the_run_lacks_keeps_them_saves_them_and_raises(monkeypatch):
    leave_quickly(monkeypatch)
    store = NearlyFull(gm.FilesystemMailbox("run"))
    with pytest.raises(gm.TrainingIncomplete, match="refused the buffers") as raised:
        counting_job(model := counter(), store, full_at=5, **IMPATIENT)
    assert model.steps[0] == load_file(raised.value.path)["steps"][0] >= 20
    gm.align(other := counter(), "run")
    assert other.steps[0] < 5
    assert torch.equal(other.weight, model.weight)
    assert [violation.invariant for violation in violations()] == ["end"]
    with pytest.raises(gm.TrainingIncomplete, match="refused the buffers"):
        counting_job(counter(), "run", **QUICK)


@pytest.mark.parametrize("full_at", [5, 20])
def test_the_last_round_waits_for_a_state_that_is_refused_a_few_times(monkeypatch, full_at):
    leave_quickly(monkeypatch)
    store = NearlyFull(gm.FilesystemMailbox("run"))
    store.most_refusals = 4
    counting_job(model := counter(), store, full_at=full_at, **PATIENT)
    gm.align(other := counter(), "run")
    assert other.steps[0] == model.steps[0] >= 20
    assert store.refused == 4
    assert not violations()


def test_a_rescue_file_is_private(monkeypatch):
    leave_quickly(monkeypatch)
    store = Unreliable()
    umask = os.umask(0o022)
    try:
        with pytest.raises(gm.RunLost) as raised:
            trained(9, mailbox=store, after_step=lambda *_: store.strike("lost"), **IMPATIENT)
    finally:
        os.umask(umask)
    assert raised.value.path.stat().st_mode & 0o777 == 0o600


def test_a_buffer_whose_nans_mark_unused_entries_is_shared(monkeypatch):
    # Otherwise a slow first look at the state puts the next one off.
    monkeypatch.setattr("gradientmail.features.model_state.model_state.SCAN_SHARE", 1e9)

    def make():
        model = Stateful()
        model.register_buffer("scores", torch.full((40,), torch.nan))
        return model

    def note(_, step):
        model.scores[step] = step
        if step == 10:
            gm.align(early, "run")

    model = make()
    early = make()
    trained(12, model, after_step=note)
    gm.align(late := make(), "run")
    assert early.scores[:3].tolist() == [0, 1, 2]
    assert late.scores[:12].tolist() == list(range(12))
    assert late.scores[12:].isnan().all()


def test_a_nan_that_the_run_cannot_replace_is_not_shared_either():
    model = Stateful()
    model.register_buffer("late", torch.zeros(4))

    def spoil(_, step):
        if step == 6:
            model.student.weight.data.fill_(torch.nan)
            model.late[0] = torch.nan

    trained(16, model, after_step=spoil)
    assert "late" not in exported()


def test_a_large_state_that_is_copied_at_the_last_step_reaches_the_run():
    model = counter()
    model.steps = torch.zeros(2**16)
    algorithm = replace(WAITING, fragments=1, in_flight=1)
    with gm.Session(model, "run", algorithm=algorithm, **QUICK) as session:
        for _ in range(2):
            model.steps += 1
            session.step(samples=1)
    assert exported()["steps"][0] == model.steps[0] == 2
