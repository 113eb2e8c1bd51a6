"""Warnings and refusals name the real cause, and their advice works."""

import asyncio
import copy
import os
import shutil
import sys
import threading
from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest
import torch
from tests.node.worlds import World
from torch.nn.utils import prune

import gradientmail as gm
from gradientmail import commands
from gradientmail.mailbox import blocking
from gradientmail.patterns.barrier import Barrier
from gradientmail.patterns.shared_queue import shared_queue
from gradientmail.testing.virtual_time import run_virtual


def differing(*models):
    """The tensors that are reported when the models join one run in turn."""
    box, events = gm.MemoryMailbox(), []
    for model in models:
        gm.Session(model, box, callbacks=(events.append,), poll_interval=0.01).close()
    return [e.parts for e in events if isinstance(e, gm.events.UntrainedPartsDiffer)]


def test_pruning_masks_are_compared_and_statistics_are_not():
    def pruned(seed, mask_seed):
        torch.manual_seed(mask_seed)
        first = prune.random_unstructured(torch.nn.Linear(8, 8), "weight", 0.5)
        torch.manual_seed(seed)
        normed = torch.nn.utils.spectral_norm(torch.nn.Linear(8, 8))
        model = torch.nn.Sequential(first, torch.nn.BatchNorm1d(8), normed)
        model(torch.randn(4, 8))
        return model

    assert differing(pruned(0, 0), pruned(1, 0), pruned(0, 1)) == [("0.weight_mask",)]


@pytest.mark.parametrize("first", [torch.float32, torch.float16, torch.bfloat16])
@pytest.mark.parametrize("draw", [torch.rand, lambda n: torch.randn(n) * torch.logspace(-9, 6, n)])
def test_a_frozen_tensor_may_have_another_precision(first, draw):
    def frozen(dtype, seed=0):
        torch.manual_seed(seed)
        model = torch.nn.Linear(1, 1)
        model.table = torch.nn.Parameter(draw(3000).to(dtype), requires_grad=False)
        return model

    assert not differing(*map(frozen, (first, torch.float32, torch.float16, torch.bfloat16)))
    assert differing(frozen(first), frozen(torch.float16, 1)) == [("table",)]


def test_an_mlx_mask_is_refused_with_a_call_that_helps():
    nn = pytest.importorskip("mlx.nn")
    mx = pytest.importorskip("mlx.core")
    model = nn.Linear(2, 2)
    model.mask = mx.array([-np.inf, *np.linspace(0, 1, 500).tolist()])
    with pytest.raises(ValueError, match=r"freeze\(keys='mask', recurse=False\)"):
        differing(model)
    model.freeze(keys="mask", recurse=False)
    half = copy.deepcopy(model)
    half.mask = half.mask.astype(mx.float16)
    assert not differing(model, half)


def test_a_model_in_another_dtype_is_asked_to_convert():
    with pytest.raises(gm.SchemaMismatch, match="Only the dtypes differ: convert"):
        differing({"w": np.zeros(2, np.float32)}, {"w": np.zeros(2, np.float16)})


def test_align_warns_where_no_run_is(tmp_path, caplog):
    model = {"w": np.zeros(2, np.float32)}
    gm.Session(model, tmp_path / "run", callbacks=()).close()
    gm.align(model, tmp_path / "run")
    assert not caplog.text
    for place in (tmp_path, gm.open_mailbox(tmp_path / "run/blobs"), gm.MemoryMailbox()):
        assert gm.align(model, place) == -1
    assert caplog.text.count("found no run") == 3
    assert f"right below it: {tmp_path / 'run'}" in caplog.text
    assert f"part of the run in {tmp_path / 'run'}" in caplog.text


def test_one_buffer_is_singular():
    assert "1 floating-point buffer is not" in str(gm.events.BuffersStayLocal(buffers=("a",)))


def test_slow_steps_are_not_blamed_on_uploads():
    async def life(node, steps):
        await node.join()
        await node.train(steps)

    async def main():
        world = World(gm.DiLoCo(sync_every=4, fragments=2, in_flight=2))
        quick, slow = world.node("quick"), world.node("slow", step_seconds=7.3)
        await asyncio.gather(life(quick, 200), life(slow, 27))
        causes = [e.why for e in slow.events if isinstance(e, gm.events.LearnerMissing)]
        assert any("steps are too slow" in why for why in causes)
        assert not [why for why in causes if "upload" in why or "here 0 s" in why]
        for node in (quick, slow):
            await node.kill()

    run_virtual(main, limit_seconds=1000)


def test_a_run_of_symbolic_links_is_explained(tmp_path, caplog):
    model = {"w": np.zeros(2, np.float32)}
    gm.Session(model, tmp_path / "run", callbacks=()).close()
    shutil.copytree(tmp_path / "run", tmp_path / "links", copy_function=os.symlink)
    gm.align(model, tmp_path / "links")
    assert "symbolic link" in caplog.text
    assert "cp -RL" in caplog.text


def test_a_session_on_the_folder_above_a_run_says_that_it_creates_another(tmp_path, caplog):
    model = {"w": np.zeros(2, np.float32)}
    for name in ("first", "second"):
        gm.Session(model, tmp_path / name).close()
    assert not caplog.text
    gm.Session(model, tmp_path).close()
    assert f"creates a new run in {tmp_path}, although runs are right below it" in caplog.text


def test_a_folder_of_the_run_that_was_moved_and_linked_is_a_fault(tmp_path, capsys):
    model, run = {"w": np.zeros(2, np.float32)}, tmp_path / "run"
    gm.Session(model, run).close()
    (run / "blobs").symlink_to((run / "blobs").rename(tmp_path / "larger"))
    assert commands.main(["doctor", str(run), "--large=1", "--keys=2", "--samples=2"]) == 1
    assert "blobs is a symbolic link" in " ".join(capsys.readouterr().out.split())
    with pytest.raises(ValueError, match="its root may be a link"):
        gm.Session(model, run)


def test_align_beside_a_session_waits_for_a_share_that_has_dropped(tmp_path, monkeypatch):
    def status(path, real=os.stat, **options):
        found = list(real(path, **options))
        found[2] += str(path).startswith(str(share)) and not away.is_dir()  # st_dev
        return os.stat_result(found)

    share, away, model = tmp_path / "share", tmp_path / "away", {"w": np.zeros(2, np.float32)}
    monkeypatch.setattr(os, "stat", status)
    monkeypatch.setattr(os, "lstat", partial(status, real=os.lstat))
    with gm.Session({"w": np.ones(2, np.float32)}, share / "run"):
        share.rename(away)
        share.mkdir()
        threading.Timer(0.3, away.rename, [share]).start()
        gm.align(model, share / "run")
    assert model["w"].tolist() == [1, 1]


@pytest.mark.timeout(20)
def test_a_mailbox_whose_folder_was_deleted_between_sessions_holds_a_new_run(tmp_path):
    box, model = gm.FilesystemMailbox(tmp_path / "run"), {"w": np.zeros(2, np.float32)}
    gm.Session(model, box).close()
    shutil.rmtree(box.path)
    with pytest.raises(FileNotFoundError):
        gm.align(model, box)
    gm.Session({"w": np.ones(2, np.float32)}, box).close()
    gm.align(model, box)
    assert model["w"].tolist() == [1, 1]


@pytest.mark.timeout(20)
def test_a_barrier_also_opens_a_deleted_folder_again(tmp_path):
    box = gm.FilesystemMailbox(tmp_path / "run")
    barrier = Barrier(mailbox=box, learner_id="a")
    shutil.rmtree(box.path)
    barrier.wait("start", parties=1)
    assert (tmp_path / "run/barriers").is_dir()


def test_the_manifests_of_other_programs_are_no_runs(tmp_path, caplog):
    (tmp_path / "run/data").mkdir(parents=True)
    for folder in (tmp_path, tmp_path / "run/data"):
        (folder / "manifest.json").write_text("[]")
    gm.Session({"w": np.zeros(2, np.float32)}, tmp_path / "run").close()
    assert not caplog.text


@pytest.mark.parametrize("lasts", [False, True])
def test_a_barrier_beside_a_session_outlasts_a_brief_refusal(monkeypatch, lasts):
    class Rotating(gm.MemoryMailbox):
        async def put_if_absent(self, key, data, /):
            if key.startswith("barriers/") and (lasts or not refused):
                refused.append(key)
                raise gm.MailboxRefused("AccessDenied")
            return await super().put_if_absent(key, data)

    monkeypatch.setattr(blocking, "REFUSED_SECONDS", 0.1, raising=False)
    box, refused = Rotating(), []
    expected = pytest.raises(gm.MailboxRefused) if lasts else nullcontext()
    with gm.Session({"w": np.zeros(2, np.float32)}, box), expected:
        assert Barrier(mailbox=box, learner_id="a").wait("start", parties=1) == {"a"}


@pytest.mark.parametrize(
    "path", ["gpu1:~/run", "minio:9000/b/run", "store.com/b/run", ":s3:b/x", "\u202a/run"]
)
def test_a_remote_address_that_becomes_a_folder_gets_a_warning(tmp_path, monkeypatch, caplog, path):
    monkeypatch.chdir(tmp_path)
    gm.FilesystemMailbox(path)
    assert "taken literally" in caplog.text


def test_a_queue_that_was_entered_before_the_session_outlasts_a_brief_refusal():
    class Rotating(gm.MemoryMailbox):
        async def put_if_absent(self, key, data, /):
            if refusals and key.startswith("units/"):
                raise refusals.pop()
            return await super().put_if_absent(key, data)

    box, refusals, work = Rotating(), [], dict.fromkeys("abcdefgh")
    with shared_queue(work, mailbox=box, learner_id="a", load=str, prefetch=1) as queue:
        units = iter(queue)
        next(units)
        with gm.Session({"w": np.zeros(2, np.float32)}, box):
            refusals.append(gm.MailboxRefused("AccessDenied"))
            assert len(list(units)) == 7
    assert not refusals


def test_a_package_whose_import_fails_is_not_called_missing(tmp_path, monkeypatch):
    (tmp_path / "boto3.py").write_text("from os import DEFAULT_CHECKSUM_ALGORITHM")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "boto3", raising=False)
    with pytest.raises(gm.MissingExtra, match=r"cannot be imported \(cannot import name 'DEF"):
        gm.open_mailbox("s3://bucket/run?endpoint=http://127.0.0.1:1")


@pytest.mark.parametrize(("frozen", "compared"), [(100, True), (1000, False)])
def test_fingerprints_never_make_a_manifest_too_large(monkeypatch, caplog, frozen, compared):
    def model():
        rest = (torch.nn.Linear(40, 40, bias=False).requires_grad_(False) for _ in range(frozen))
        return torch.nn.Sequential(torch.nn.Linear(2, 2), *rest)

    for module in ("exchange.exchange", "node.node"):
        monkeypatch.setattr(f"gradientmail.{module}.MANIFEST_LIMIT", 10_000, raising=False)
    box = gm.MemoryMailbox()
    gm.Session(model(), box).close()
    gm.align(model(), box)
    assert ("1.weight" in caplog.text) == compared


def test_an_outage_between_two_refusals_starts_the_patience_again(monkeypatch):
    class Rotating(gm.MemoryMailbox):
        async def put_if_absent(self, key, data, /):
            if key.startswith("barriers/") and errors:
                raise errors.pop()("AccessDenied")
            return await super().put_if_absent(key, data)

    monkeypatch.setattr(blocking, "REFUSED_SECONDS", 0.1)
    box, errors = Rotating(), [gm.MailboxRefused, gm.MailboxUnavailable, gm.MailboxRefused]
    with gm.Session({"w": np.zeros(2, np.float32)}, box):
        assert Barrier(mailbox=box, learner_id="a").wait("start", parties=1) == {"a"}


def test_a_barrier_with_its_own_mailbox_outlasts_a_refusal_once_it_has_worked():
    class Rotating(gm.MemoryMailbox):
        async def put_if_absent(self, key, data, /):
            if errors:
                raise errors.pop()
            return await super().put_if_absent(key, data)

    errors, barrier = [], Barrier(mailbox=Rotating(), learner_id="a")
    with gm.Session({"w": np.zeros(2, np.float32)}, gm.MemoryMailbox()):
        barrier.wait("first", parties=1)
        errors.append(gm.MailboxRefused("AccessDenied"))
        assert barrier.wait("second", parties=1) == {"a"}


def test_a_missing_dependency_of_transformers_is_not_named_as_a_package(tmp_path, monkeypatch):
    (tmp_path / "accelerate.py").write_text("import module_of_another_name")
    monkeypatch.syspath_prepend(tmp_path)
    for name in ("accelerate", "accelerate.utils", "gradientmail.integrations.transformers"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    with pytest.raises(gm.MissingExtra, match=r"another_name.*pip install -U transformers$"):
        __import__("gradientmail.integrations.transformers")


@pytest.mark.parametrize(
    "arrange",
    [
        lambda p: p.repeat(2, 1, 1),
        lambda p: p.expand(3, 2, 4),
        lambda p: p.squeeze(0).T.reshape(-1),
        lambda p: p[0].t(),
        lambda p: p.transpose(1, 2)[:, :2],
        lambda p: p[..., [0, 2]].flip(1).roll(1),
        lambda p: p.chunk(2, 1)[0].unbind()[0][...],
        lambda p: p.split([1, 3], 2)[1].repeat_interleave(2, 1),
        lambda p: torch.cat([p, -p]),
        lambda p: torch.nn.init.normal_(p.unsqueeze(0)),
        lambda p: p.double().normal_(),
        lambda p: p.double().uniform_(),
        lambda p: p.double().zero_().fill_(1).copy_(torch.randn(4)),
        lambda p: p.double()[0].mul_(2),
        lambda p: p.gather(2, torch.tensor([[[0, 1]]])).unfold(2, 2, 1),
        lambda p: torch.nn.functional.pad(p[0].tril().triu().diag().diag(), (1, 1)),
        lambda p: torch.stack([p, torch.nn.Parameter(torch.zeros_like(p))]),
    ],
)
def test_a_rearranged_parameter_is_compared_unless_it_is_the_models(arrange):
    def make(seed):
        torch.manual_seed(seed)
        model = torch.nn.Linear(4, 2)
        model.lost = arrange(torch.nn.Parameter(torch.randn(1, 2, 4)))
        model.derived = arrange(model.weight[None])
        return model

    assert differing(make(0), make(0), make(1)) == [("lost",)]
