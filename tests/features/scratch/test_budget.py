"""A node knows how much memory it has and will need, and says so before it downloads."""

import asyncio
import json
import shutil
import tempfile
from pathlib import Path

import numpy as np
import pytest
from tests.lasting_runs import leave_lasting_run

import gradientmail as gm
from gradientmail import events
from gradientmail.algorithm.run import cut_into_fragments
from gradientmail.commands import main
from gradientmail.core.syncer import run_discovery
from gradientmail.features.scratch import budget
from gradientmail.features.scratch.machine import available_memory
from gradientmail.features.timing.costs import costs_of
from gradientmail.utils.buffers import BufferPool
from gradientmail.utils.schema import TensorSpec

GIB = 2**30


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        ("0::/a", {"a/memory.max": "max", "a/memory.stat": "anon 1"}, 10_240),
        ("0::/a/b", {"a/memory.max": "900", "a/memory.stat": "anon 100\nfile 700"}, 800),
        (
            "4:memory:/x",
            {"memory/memory.limit_in_bytes": "9", "memory/memory.stat": "total_rss 2"},
            7,
        ),
    ],
    ids=["no limit", "the parent's limit", "version 1 in a container"],
)
def test_available_memory_follows_cgroups(tmp_path, groups, files, expected):
    texts = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    texts |= {"proc/meminfo": "MemAvailable:  10 kB", "proc/self/cgroup": groups}
    for name, text in texts.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert available_memory(tmp_path) == expected


@pytest.mark.parametrize(
    ("model", "memory", "room", "kind", "expected"),
    [
        (0.1, 64, 500, "ext4", None),
        (2, 64, 500, "ext4", "/temporary"),
        (2, 64, 500, "tmpfs", "/var/tmp"),
        (2, 64, 15, "ext4", None),
        (2, 4, 15, "ext4", "/temporary"),
        (2, 4, 1, "ext4", None),
    ],
)
def test_the_default_scratch_folder_depends_on_model_memory_and_disk(
    monkeypatch, model, memory, room, kind, expected
):
    monkeypatch.setattr(tempfile, "gettempdir", lambda: "/temporary")
    monkeypatch.setattr(budget, "room_in", lambda _: room * GIB)
    monkeypatch.setattr(budget, "file_system", lambda p: kind if p.name == "temporary" else "xfs")
    f = int(model * GIB / 24)
    needs = budget.Budget(anchors=24 * f, outer=96 * f, theta=f, delta=f, fp32=2 * f, in_flight=2)
    assert budget.default_folder(needs, memory * GIB) == (expected and Path(expected))


@pytest.mark.parametrize(("memory", "expected"), [(128, None), (24, Path("/temporary"))])
def test_a_gpu_node_with_ample_memory_needs_no_scratch_folder(monkeypatch, memory, expected):
    monkeypatch.setattr(tempfile, "gettempdir", lambda: "/temporary")
    monkeypatch.setattr(budget, "room_in", lambda _: 1000 * GIB)
    monkeypatch.setattr(budget, "file_system", lambda _: "ext4")
    f = 2 * GIB // 24
    needs = budget.Budget(
        anchors=24 * f, outer=96 * f, theta=f, delta=f, fp32=2 * f, in_flight=2, is_pinned=True
    )
    assert budget.default_folder(needs, memory * GIB) == expected


def test_a_joining_node_warns_first_then_downloads_in_parallel_with_progress(monkeypatch):
    heard = []
    waiting = []

    class Slow(gm.MemoryMailbox):
        async def get(self, key):
            if key.startswith("blobs/init") and "/000/" not in key:
                assert 'Pass scratch="folder"' in str(heard[0])
                waiting.append(key)
                while len(waiting) < 3 or not getattr(heard[-1], "received_bytes", 0):  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            return await super().get(key)

    model = {name: np.ones(1000, np.float32) for name in "abcd"}
    box = Slow()
    leave_lasting_run(gm.Session(model, box, algorithm=gm.DiLoCo.auto(fragments=4)))
    monkeypatch.setattr(budget, "available_memory", lambda: 1000)
    monkeypatch.setattr(budget, "REPORTED_FROM", 0)
    monkeypatch.setattr(run_discovery, "FIRST_REPORT_SECONDS", 0.02)
    model = {name: 2 * values for name, values in model.items()}
    gm.Session(model, box, scratch=None, callbacks=[heard.append]).close()
    assert isinstance(heard[0], events.MemoryShort)
    assert 0.25 in [
        e.received_bytes / e.total_bytes for e in heard if isinstance(e, events.Downloading)
    ]


def test_doctor_estimates_without_a_store(monkeypatch, capsys):
    monkeypatch.setattr(budget, "room_in", lambda _: 0)
    assert main(["doctor", *SEVEN_BILLION, "--json"]) == 0
    memory = json.loads(capsys.readouterr().out)["memory"]
    assert memory["closer_bytes"] == pytest.approx(
        14e9 * (5 + 10 / 24) + 4 * budget.STAGING * 2**20
    )
    assert memory["follower_bytes"] == pytest.approx(
        14e9 * (1 + 5 / 24) + 4 * budget.STAGING * 2**20
    )


SEVEN_BILLION = ["--params", "7B", "--dtype", "BF16", "--sync-every", "100"]
SEVEN_BILLION += ["--precision", "none", "--commit-precision", "none"]


def test_doctor_counts_two_fragments_for_each_further_rank(monkeypatch, capsys):
    def memory(*flags):
        assert main(["doctor", *SEVEN_BILLION, "--scratch", "none", "--json", *flags]) == 0
        return json.loads(capsys.readouterr().out)["memory"]

    one = memory()
    eight = memory("--ranks", "8")
    for role in ("follower_bytes", "closer_bytes"):
        assert eight[role] - one[role] == pytest.approx(7 * 2 * 14e9 / 24)

    monkeypatch.setattr(
        "gradientmail.commands.doctor.available_memory", lambda: one["closer_bytes"]
    )
    for ranks, is_short in (("1", False), ("8", True)):
        assert main(["doctor", *SEVEN_BILLION, "--scratch", "none", "--ranks", ranks]) == 0
        out = capsys.readouterr().out
        assert ("warning: on this machine" in out) == is_short
        assert ("other ranks take up to 7.6 GiB" in out) == is_short


def test_doctor_says_what_the_links_must_carry_and_names_a_new_scratch_folder(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr("gradientmail.commands.doctor.IN_MEMORY", ())
    assert main(["doctor", *SEVEN_BILLION, "--scratch", str(tmp_path / "new")]) == 0
    out = capsys.readouterr().out
    # In 100 s a follower moves 14 GB each way. The closer sends 14 + 14 + 56 GB.
    assert "1,120 Mbit/s per node, and 6,720 Mbit/s for the aggregator" in out
    assert f"of disk in {tmp_path / 'new'}" in out


@pytest.mark.parametrize(("free", "warned"), [(60e9, True), (200e9, False)])
@pytest.mark.one_case
def test_doctor_warns_of_a_folder_too_small_for_the_run(
    free, warned, tmp_path, monkeypatch, capsys
):
    disk = shutil.disk_usage(tmp_path)._replace(free=int(free))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    quick = ["--large", "1", "--keys", "3", "--samples", "1"]
    assert main(["doctor", str(tmp_path / "run"), *SEVEN_BILLION, *quick]) == 0
    assert ("the run will keep 184.3 GB" in capsys.readouterr().out) == warned


@pytest.mark.parametrize(("thin", "models"), [({}, 1), ({"full_every": 16}, 5)])
@pytest.mark.one_case
def test_a_thin_runs_outer_state_stays_in_memory_without_a_disk(
    tmp_path, monkeypatch, thin, models
):
    monkeypatch.setattr(budget, "room_in", lambda _: 0)
    options = gm.DiLoCo(1000, 1000, commit_dtype="F4", **thin)
    schema = tuple(TensorSpec(f"{n:03}", "BF16", (2**22,)) for n in range(1000))
    needs = budget.Budget.of_run(costs_of(cut_into_fragments(schema, options), options))
    plan = budget.estimate(needs, budget.MappedFiles(tmp_path), None)
    assert plan.closer_bytes == pytest.approx(models * 1000 * 2**23, rel=0.03)


def test_the_estimate_counts_the_pool_and_the_largest_tensors():
    schema = tuple(TensorSpec(f"w{n}", "F32", (n * 2**20,)) for n in (1, 2, 9))
    fragments = cut_into_fragments(schema, options := gm.DiLoCo(1, 1))
    with_one, with_two = (
        budget.Budget.of_run(costs_of(fragments, options), n).aggregator(None) for n in (1, 2)
    )
    assert with_two - with_one == (4 * 2 + budget.STAGING) * 2**20


def test_the_estimate_covers_the_downloads_of_joining(tmp_path):
    needs = budget.Budget(anchors=2400, outer=9600, theta=100, delta=25, fp32=200, in_flight=1)
    assert needs.follower(budget.MappedFiles(tmp_path)) == run_discovery.DOWNLOADS * 100


def test_align_releases_its_copy_of_the_model(tmp_path, monkeypatch):
    model = {name: np.ones(2**20, np.float32) for name in "ab"}
    gm.Session(model, tmp_path).close()
    pool = BufferPool()
    box = gm.FilesystemMailbox(tmp_path)
    monkeypatch.setattr(box, "_pool", pool)
    monkeypatch.setattr("gradientmail.backend.base.HOST", pool)
    gm.align(model, box)
    assert pool._most >= 8 * 2**20
    assert (pool._lent, pool._idle()) == (0, 0)
