"""What each rank holds of the commits that wait for it, on the host and on its GPU."""

from dataclasses import replace
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from tests.backend import test_gpus
from tests.backend.test_gpus import CARRYING, count_up, values
from tests.session.models import Events
from tests.session.ranks.launch import on_ranks, until
from tests.session.ranks.models import QUICK

import gradientmail as gm
from gradientmail.features.scratch import budget
from gradientmail.utils.buffers import HOST

FRAGMENTS = 6
FRAGMENT_BYTES = 2**17


def replica():
    return torch.nn.ParameterList(torch.zeros(FRAGMENT_BYTES // 4) for _ in range(FRAGMENTS))


def passed_by(folder):
    """The node makes a step, pauses while another commits every fragment, and makes one more.

    Returns this rank's peak of host memory, its values, and the estimates that it heard.
    """
    model = replica()
    heard = Events()
    algorithm = replace(CARRYING, sync_every=2 * FRAGMENTS, fragments=FRAGMENTS)
    options = QUICK | {"algorithm": algorithm, "carry": 1, "callbacks": [heard]}
    with (
        patch.object(budget, "REPORTED_FROM", 0),
        gm.Session(model, folder, group=dist.group.WORLD, **options) as session,
    ):
        count_up(model, session, 1)
        if dist.get_rank() == 0:
            other = replica()
            with gm.Session(other, folder, learner_id="busy", **options) as busy:
                count_up(other, busy, 2 * FRAGMENTS + 1)
            until(lambda: len(session._worker.shared_state.arrivals) == FRAGMENTS)
        dist.barrier()
        count_up(model, session, 1)
        return HOST._most, values(model), heard.of(gm.events.MemoryPlanned)


def test_in_a_pause_a_replica_takes_two_fragments_and_the_estimate_counts_them(tmp_path):
    (_, found, (of_ranks, of_one)), *others = on_ranks(3, passed_by, tmp_path)
    assert found == {4, 6, 8, 10, 12, 14}
    assert others == [(2 * FRAGMENT_BYTES, found, [])] * 2
    taken = pytest.approx(4 * FRAGMENT_BYTES, rel=0.01)  # a payload also has a header
    assert of_ranks.follower_bytes - of_one.follower_bytes == taken
    assert of_ranks.other_ranks_bytes == taken


def paused_on_gpus(folder):
    return test_gpus.paused(folder, dist.group.WORLD)


@pytest.mark.full_size
def test_each_rank_of_a_paused_node_holds_one_commit_and_its_origin_on_its_gpu(tmp_path):
    assert on_ranks(2, paused_on_gpus, tmp_path) == [(2, 2, {4, 6, 8, 10})] * 2


def filling_gpus():
    return test_gpus.filling_the_gpu(dist.group.WORLD, stage_on_device=dist.get_rank() > 0)


def test_the_first_ranks_option_keeps_commits_off_the_gpus_of_all():
    assert on_ranks(2, filling_gpus) == [(2, {9})] * 2
