"""The ranks of Accelerate and Fabric commit what one process commits."""

import os

import pytest
import torch.distributed as dist
from tests.session.ranks.launch import on_ranks
from tests.session.ranks.models import Training, lockstep, values
from tests.session.ranks.test_equivalence import assert_as_one_process


def wrapped(library, folder):
    rank = str(dist.get_rank())
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0", OMP_NUM_THREADS="1")
    training = Training("plain")
    training.share = int(rank)
    training.shares = 2
    training.group = dist.group.WORLD
    if library == "accelerate":
        from accelerate import Accelerator

        training.model = Accelerator(cpu=True).prepare(training.model)
    else:
        from lightning.fabric import Fabric

        fabric = Fabric(accelerator="cpu", devices=2, strategy="ddp")
        fabric.launch()
        training.model = fabric.setup(training.model)
    with training.session(folder) as session:
        training.train(session, 13)
    return values(training.model)


@pytest.mark.parametrize("library", ["accelerate", "fabric"])
def test_ranks_wrapped_by_a_library_commit_what_one_process_commits(library, tmp_path):
    assert_as_one_process(on_ranks(2, wrapped, library, tmp_path / "ranks"), tmp_path, lockstep())
