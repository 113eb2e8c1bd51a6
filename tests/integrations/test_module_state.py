"""Which entries of a model's state a restart restores, and the host memory that it takes."""

import os
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import callbacks as pl
from lightning.pytorch.strategies import ModelParallelStrategy
from tests.integrations import kit
from tests.integrations.test_plain_script import in_both_trainers, lightning, transformers
from tests.integrations.test_second_day import WithAdam
from tests.session.ranks.launch import on_ranks
from torch import nn
from torch.distributed.tensor import DTensor, Shard, distribute_tensor

from gradientmail.integrations.common.changes import CHUNK, StateChanges


class WithState(WithAdam):
    """Training changes its state in many ways. ``at_start`` is that before its first step."""

    def __init__(self, setting=1.0, **options):
        super().__init__(**options)
        self.register_buffer("setting", torch.tensor(setting))
        self.register_buffer("queue", torch.zeros(4096, 8))
        self.register_buffer("large_count", torch.tensor(2**60))
        self.teacher = nn.Parameter(torch.zeros(2), requires_grad=False)
        self.at_start = None

    def forward(self, labels):
        if self.training:
            self.at_start = self.at_start or kit.weights(self)
        result = super().forward(labels)
        if self.training:
            self.change_state()
        return result

    def change_state(self):
        self.queue[1, 1] += 1  # a sample of the tensor would miss it
        self.large_count += 1  # and a float would round it away
        self.teacher.data.lerp_(self.weight.data, 0.1)


class WithMoreState(WithState):
    def __init__(self, **options):
        super().__init__(**options)
        self.seen = {"batches": 0}
        self.frozen_later = nn.Parameter(torch.zeros(()))
        self.register_buffer("growing", torch.zeros(0))
        self.register_buffer("sparse", torch.eye(2).to_sparse())

    def on_fit_start(self):
        self.frozen_later.requires_grad_(False)
        self.copied = self.weight.detach().clone()

    def change_state(self):
        super().change_state()
        self.seen["batches"] += 1
        self.frozen_later.data += 1
        self.growing = torch.cat([self.growing, torch.ones(1)])
        self.sparse = self.sparse * 2

    def get_extra_state(self):
        return self.seen

    def set_extra_state(self, state):
        self.seen = state

    def on_load_checkpoint(self, checkpoint):
        self.growing = torch.empty_like(checkpoint["state_dict"]["growing"])


@in_both_trainers
def test_every_change_of_a_tensor_is_restored_and_an_edit_survives(train):
    train(WithState(dies_at=12, buffers="local"))
    first = train(WithState(dies_at=12, buffers="local"))
    second = train(WithState(setting=8.0, buffers="local")).at_start
    assert (second["queue"].sum(), second["large_count"].item()) == (24, 2**60 + 24)
    assert torch.equal(second["teacher"], first.teacher)
    assert second["setting"] == 8


def test_lightning_restores_the_whole_state_dict_before_the_modules_hooks_run():
    first = lightning(WithMoreState(dies_at=12))
    second = lightning(WithMoreState())
    torch.testing.assert_close(second.at_start, kit.weights(first), rtol=0, atol=0)
    assert second.at_start["_extra_state"] == {"batches": 12}
    assert torch.equal(second.copied, first.weight)


def test_lightning_restores_what_still_fits_after_a_tensor_was_resized():
    first = lightning(WithState(dies_at=12, buffers="local"))
    script = WithState(buffers="local")
    script.queue = torch.zeros(16, 8)
    assert torch.equal(lightning(script).at_start["teacher"], first.teacher)
    assert script.queue.sum() == 24


@pytest.mark.parametrize(
    ("trained", "setting", "queue"),
    [(None, 1, 12), (["teacher"], 8, 0)],
    ids=["0.7.0 restores all", "0.8.0 restores what it lists"],
)
def test_lightning_restores_an_older_checkpoint_as_its_release_did(trained, setting, queue):
    first = lightning(WithState(dies_at=12, buffers="local"))
    [path] = Path().rglob("*.ckpt")
    checkpoint = torch.load(path)
    checkpoint["gradientmail"]["trained"] = trained
    if trained is None:
        for name in ("trained", "settings", "is_completed"):
            del checkpoint["gradientmail"][name]
    torch.save(checkpoint, path)
    second = lightning(WithState(setting=8.0, dies_at=12, buffers="local"))
    assert torch.equal(second.at_start["teacher"], first.teacher)
    assert (second.at_start["setting"], second.at_start["queue"].sum()) == (setting, queue)
    assert torch.equal(lightning(WithState(buffers="local")).at_start["teacher"], second.teacher)


@pytest.mark.parametrize("dtype", [torch.bool, torch.bfloat16, torch.float32, torch.complex128])
def test_a_change_of_one_element_or_of_their_order_is_found(dtype):
    tensor = torch.zeros(2 * CHUNK + 3, dtype=dtype)
    tensor[0] = 1
    state = {name: tensor.clone() for name in ("same", "last", "swapped", "moved by a chunk")}
    changes = StateChanges(lambda: state)
    state["same"] = tensor.clone()
    state["last"][-1] = 1
    state["swapped"] = tensor.roll(1)
    state["moved by a chunk"] = tensor.roll(CHUNK)
    assert changes.trained() == ["last", "moved by a chunk", "swapped"]


# Memory


@contextmanager
def whole_reads():
    """Collect the name and the target of each file that ``torch.load`` reads without a map."""
    reads = []
    load = torch.load

    def noting(path, *arguments, **options):
        if isinstance(path, str | Path) and not options.get("mmap"):
            reads.append((Path(path).name, str(options.get("map_location"))))
            options["map_location"] = "cpu"
        return load(path, *arguments, **options)

    with patch.object(torch, "load", noting):
        yield reads


def mapped_checkpoints():
    return [line for line in Path("/proc/self/maps").read_text().splitlines() if ".ckpt" in line]


@pytest.mark.skipif(not Path("/proc/self/maps").exists(), reason="it needs Linux")
@pytest.mark.parametrize("rate", [0.01, 0.001])
def test_lightning_maps_its_checkpoint_and_keeps_nothing_that_points_into_it(rate):
    """Reading a mapped tensor would crash once the trainer has overwritten the file."""

    class Keeping(WithState):
        def get_extra_state(self):
            return {"steps": torch.tensor(len(self.batches))}

        def set_extra_state(self, state):
            self.extra = state

        def on_load_checkpoint(self, checkpoint):
            self.kept = checkpoint["state_dict"]

        def on_train_batch_start(self, *_):
            assert mapped_checkpoints() == []

    def saver():
        return pl.ModelCheckpoint(monitor="held_out")

    lightning(Keeping(dies_at=12), saver())
    script = Keeping(changes=["lr"])
    script.rate = rate
    with whole_reads() as reads:
        lightning(script, saver())
    assert script.extra == {"steps": 12}
    assert not [name for name, _ in reads if name.endswith(".ckpt")]


def test_a_checkpoint_is_still_restored_where_files_cannot_be_mapped(monkeypatch):
    def refuse(*_):
        raise RuntimeError("unable to mmap: No such device")

    lightning(WithAdam(dies_at=12))
    monkeypatch.setattr(torch.UntypedStorage, "from_file", refuse)
    assert lightning(WithAdam()).adam_steps[0] == 12


def become_rank(folder):
    rank = str(dist.get_rank())
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
    os.chdir(folder)


class WithShardedTeacher(WithAdam):
    def configure_model(self):
        shards = distribute_tensor(torch.zeros(4), self.device_mesh["data_parallel"], [Shard(0)])
        self.teacher = nn.Parameter(shards, requires_grad=False)

    def on_train_start(self):
        self.at_start = self.teacher.full_tensor().tolist()

    def on_train_batch_end(self, *_):
        assert isinstance(self.teacher, DTensor)
        self.teacher.to_local().add_(1 + dist.get_rank())


def sharded_restart(folder):
    become_rank(folder)

    def fit(script):
        strategy = ModelParallelStrategy(2, 1, save_distributed_checkpoint=False)
        return lightning(script, strategy=strategy, devices=2, size=1)

    fit(WithShardedTeacher(dies_at=12, buffers="local"))
    with whole_reads() as reads:
        second = fit(WithShardedTeacher(buffers="local"))
    return second.at_start, [name for name, _ in reads if name.endswith(".ckpt")]


def test_lightning_restores_shards_without_reading_the_whole_checkpoint(tmp_path):
    assert on_ranks(2, sharded_restart, tmp_path) == [([12, 12, 24, 24], [])] * 2


def restart_on_a_gpu(folder):
    """There is no GPU, so the trainer's arguments name one only while the callback resumes."""
    from gradientmail.integrations.transformers.restorer import TransformersRestorer

    become_rank(folder)
    restore = TransformersRestorer.restore

    def with_gpu(*arguments, **options):
        with patch("transformers.TrainingArguments.device", torch.device("cuda", dist.get_rank())):
            restore(*arguments, **options)

    transformers(WithAdam(dies_at=12), size=1)
    with whole_reads() as reads, patch.object(TransformersRestorer, "restore", with_gpu):
        second = transformers(WithAdam(), size=1)
    return second.adam_steps[0], [read for read in reads if read[0] != "scheduler.pt"]


def test_the_ranks_of_transformers_load_the_optimizer_onto_their_devices(tmp_path):
    expected = [(12, [("optimizer.pt", f"cuda:{rank}")]) for rank in range(2)]
    assert on_ranks(2, restart_on_a_gpu, tmp_path) == expected
