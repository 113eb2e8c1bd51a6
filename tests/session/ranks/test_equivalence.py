"""A node of several ranks commits what one process commits that sees the same batches."""

from contextlib import ExitStack, suppress

import pytest
import torch
import torch.distributed as dist
from tests.session.ranks.launch import CONTEXT, launched, on_ranks, until
from tests.session.ranks.models import (
    BATCH,
    Training,
    assert_close,
    committed,
    lockstep,
    net,
    records,
    values,
)

import gradientmail as gm


def trained(kind, folder, algorithm, options):
    training = Training(kind)
    with training.session(folder, algorithm, **options) as session:
        # After an evaluation FSDP2 holds whole parameters, which would hide a commit.
        training.train(session, 13, (lambda: None) if "compiled" in kind else training.evaluate)
    return values(training.model)


def assert_as_one_process(found, folder, algorithm):
    expected = trained("plain", folder / "one", algorithm, {})
    assert (expected - values(net())).abs().max() > 0.01
    assert_close(committed(folder / "ranks"), expected)
    assert all(torch.equal(vector, committed(folder / "ranks")) for vector in found)
    for ours, theirs in zip(records(folder / "ranks"), records(folder / "one"), strict=True):
        (mine,) = ours["participants"]
        (other,) = theirs["participants"]
        assert (mine["steps"], mine["tokens"]) == (other["steps"], other["tokens"])
        means = [dict(entry.get("metrics", ())) for entry in (mine, other)]
        assert means[0] == pytest.approx(means[1], abs=1e-5)


@pytest.mark.parametrize(
    ("kind", "size"),
    [
        ("ddp", 3),
        pytest.param("fsdp", 1, marks=pytest.mark.full_size),
        ("fsdp", 3),
        ("hsdp", 4),
        pytest.param("tp", 2, marks=pytest.mark.full_size),
        ("fsdp tp", 4),
        pytest.param("ddp compiled", 2, marks=pytest.mark.full_size),
        pytest.param("fsdp compiled", 2, marks=pytest.mark.full_size),
    ],
)
@pytest.mark.one_case
def test_each_kind_of_parallelism_commits_what_one_process_does(kind, size, tmp_path):
    found = on_ranks(size, trained, kind, tmp_path / "ranks", lockstep(), {})
    assert_as_one_process(found, tmp_path, lockstep())


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("fsdp", {"mixing": 0.5}),
        ("tp", {"flush_on_close": True}),
        ("fsdp", {"delta_dtype": "F4", "commit_dtype": "F8_E4M3"}),
    ],
)
@pytest.mark.one_case
def test_ranks_match_one_process_under_other_options_and_a_scratch_folder(kind, options, tmp_path):
    algorithm = lockstep(**options)
    scratch = {"scratch": tmp_path}
    found = on_ranks(2, trained, kind, tmp_path / "ranks", algorithm, scratch)
    assert_as_one_process(found, tmp_path, algorithm)


@pytest.mark.parametrize(("kind", "size"), [("fsdp tp", 4), ("fsdp", 3), ("hsdp", 4), ("ddp", 2)])
@pytest.mark.full_size
def test_slices_may_end_inside_shards(kind, size, tmp_path):
    algorithm = lockstep(fragments=4, cut_tensors=True, mixing=0.5)
    found = on_ranks(size, trained, kind, tmp_path / "ranks", algorithm, {})
    assert "2.weight[0:" in (tmp_path / "ranks" / "manifest.json").read_text()
    assert_as_one_process(found, tmp_path, algorithm)


def on_a_gpu(folder):
    training = Training("ddp", net().cuda())
    with training.session(folder) as session:
        training.train(session, 13)
    return values(training.model)


@pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device")
def test_two_ranks_on_one_gpu_commit_what_one_process_does(tmp_path):
    assert_as_one_process(on_ranks(2, on_a_gpu, tmp_path / "ranks"), tmp_path, lockstep())


def one_of_three(kind, number, folder, barrier):
    """Every step is a round of all three nodes, so that none can publish early."""
    training = Training(kind, data=number)
    algorithm = lockstep(sync_every=2, quorum_size=3, global_batch_size=90)
    options = {"learner_id": f"node-{number}", "lease_every": 0.2}
    with training.session(folder, algorithm, **options) as session:
        if dist.get_rank() == 0:
            host = session._worker
            until(lambda: host.shared_state.live == 3)
        barrier.wait()
        training.train(session, 8)
        size = session.batch_size
        barrier.wait()
    return values(training.model), size


def run_of(nodes, folder):
    barrier = CONTEXT.Barrier(sum(size for _, size in nodes))
    with ExitStack() as stack:
        launches = [
            stack.enter_context(launched(size, one_of_three, kind, number, folder, barrier))
            for number, (kind, size) in enumerate(nodes)
        ]
        return [result for launch in launches for result in launch.results()]


@pytest.mark.full_size
def test_an_fsdp_node_a_ddp_node_and_a_plain_one_train_one_run(tmp_path):
    found = run_of([("fsdp", 2), ("ddp", 2), ("plain", 1)], tmp_path / "mixed")
    (expected, _), *_ = run_of([("plain", 1)] * 3, tmp_path / "plain")
    for parameters, batch_size in found:
        assert_close(parameters, expected)
        assert batch_size == 30
    parts = [record["participants"] for record in records(tmp_path / "mixed")]
    assert [[entry["tokens"] / entry["steps"] for entry in part] for part in parts] == [
        [BATCH] * 3
    ] * 8


def stopped(kind, folder):
    training = Training(kind)
    with suppress(InterruptedError), training.session(folder, learner_id="a") as session:
        training.train(session, 7)
        state = session.state_dict()
        dist.barrier()
        raise InterruptedError
    return state


def resumed(kind, folder, state):
    training = Training(kind, net(5))
    training.position = 7
    with training.session(folder, learner_id="a") as session:
        with pytest.raises(ValueError, match="another run"):
            session.load_state_dict(state | {"run": "another"})
        session.load_state_dict({} if dist.get_rank() else state)
        training.train(session, 6)
    return values(training.model)


@pytest.mark.parametrize(("kind", "size"), [("tp", 2), ("plain", 1)])
@pytest.mark.one_case
def test_a_checkpoint_resumes_with_other_ranks_and_other_shards(kind, size, tmp_path):
    state, *others = on_ranks(3, stopped, "fsdp", tmp_path / "ranks")
    assert others == [{}, {}]
    torch.save(state, tmp_path / "state.pt")
    state = torch.load(tmp_path / "state.pt", weights_only=True)
    expected = trained("plain", tmp_path / "one", lockstep(), {})
    for found in on_ranks(size, resumed, kind, tmp_path / "ranks", state):
        assert_close(found, expected)
    tokens = [record["participants"][0]["tokens"] for record in records(tmp_path / "ranks")]
    assert tokens == [2 * BATCH] + [4 * BATCH] * 5


def aligned(folder):
    found = []
    for kind in ("ddp", "fsdp", "tp"):
        training = Training(kind, net(7))
        training.evaluate()
        newest = gm.align(training.model, None if dist.get_rank() else folder, group=training.group)
        found.append((newest, values(training.model)))
    return found


def test_align_loads_every_rank_through_the_first(tmp_path):
    expected = trained("plain", tmp_path, lockstep(), {})
    for found in on_ranks(2, aligned, tmp_path):
        assert [(newest, torch.equal(vector, expected)) for newest, vector in found] == [
            (5, True)
        ] * 3
