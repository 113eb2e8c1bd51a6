"""``Session.shard``: a script keeps its epochs, its scheduler and its moving average."""

import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from tests.session.loop.scripts import Script, commit, run_at, values

import gradientmail as gm
from gradientmail.commands import main


def plain(**options):
    script = Script(**options)
    for _ in range(4):
        script.epoch(script.loader)
    return script


@pytest.mark.parametrize("accumulation", [1, 5])
def test_a_lone_node_does_what_the_plain_script_does(accumulation):
    store = gm.MemoryMailbox()
    script = Script(accumulation=accumulation)
    # With this outer step, a lone node's commits are exactly its own weights.
    run = gm.DiLoCo(8, 2, overlap_steps=0, flush_on_close=True, outer_lr=1, outer_momentum=0)
    with script.session(store, scheduler=script.scheduler, algorithm=run) as session:
        loader = session.shard(script.loader)
        assert (len(loader), loader.batch_size) == (12, 8)
        assert [script.epoch(loader) for _ in session.epochs(4)] == [12] * 4
        saved = values(script.model)
        assert session.state_dict() == {}
    alone = plain(accumulation=accumulation)
    assert script.rates == alone.rates
    assert (session.algorithm.total_samples, session.progress) == (4 * 96, 1)
    assert torch.equal(saved, commit(store))
    for ours, theirs in zip(script.model.parameters(), alone.model.parameters(), strict=True):
        torch.testing.assert_close(ours, theirs, atol=1e-5, rtol=0)


@pytest.mark.parametrize(("batch_size", "accumulation"), [(8, 1), (4, 1), (4, 3)])
def test_a_late_node_makes_the_remaining_steps_at_their_rates(batch_size, accumulation):
    options = {"batch_size": batch_size, "accumulation": accumulation}
    store = run_at(30, 48, paces=(1,))
    script = Script(**options)
    with script.session(store, scheduler=script.scheduler) as session:
        loader = session.shard(script.loader)
        for _ in session.epochs(4):
            script.epoch(loader)
    rates = plain(**options).rates
    assert script.rates == rates[len(rates) * 30 // 48 :]
    assert session.samples_seen == 4 * 96


@pytest.mark.parametrize(("first_epoch", "run_step"), [(2, 30), (2, 28), (0, 30)])
def test_a_cycle_that_is_ahead_of_the_run_goes_back(first_epoch, run_step):
    script = Script()
    for _ in range(30):  # the checkpoint is from the middle of an epoch
        script.step()
        script.scheduler.step()
    script.rates.clear()
    with script.session(run_at(run_step, 48, paces=(1,)), scheduler=script.scheduler) as session:
        loader = session.shard(script.loader)
        for _ in session.epochs(range(first_epoch, 4)):
            script.epoch(loader)
    assert script.rates == plain().rates[run_step:]


@pytest.mark.parametrize("run_step", [None, 23, 24])
def test_a_checkpoint_goes_on_in_a_new_run_and_in_one_that_is_a_little_behind(run_step):
    store = run_at(run_step, 48) if run_step else gm.MemoryMailbox()
    script = Script()
    for _ in range(2):
        script.epoch(script.loader)
    with script.session(store, scheduler=script.scheduler) as session:
        loader = session.shard(script.loader)
        for _ in session.epochs(range(2, 4)):
            script.epoch(loader)
    assert script.rates == plain().rates
    assert session.progress == 1


def test_the_last_checkpoint_of_another_run_leaves_no_step_of_this_one_out():
    script = Script()
    with script.session(run_at(12, 48, paces=(1,)), scheduler=script.scheduler) as session:
        loader = session.shard(script.loader)
        for _ in session.epochs(range(4, 4)):
            script.epoch(loader)
    assert (sum(map(bool, script.rates)), session.progress) == (36, 1)


def test_an_evaluation_in_training_mode_does_not_let_a_finished_run_train_on():
    store = run_at(48, 48)
    script = Script()
    with script.session(store, restart=True) as session:
        loader = session.shard(script.loader)
        for _ in session.epochs(4):
            assert len(list(loader)) == 12
            script.epoch(loader)
        saved = values(script.model)
    assert script.rates == [0]
    assert torch.equal(saved, commit(store))


def test_a_cell_that_is_run_again_shards_the_original_loader():
    store = gm.MemoryMailbox()
    script = Script()
    loader = script.loader
    for _ in range(2):
        session = script.session(store)
        loader = session.shard(loader)
    assert [script.epoch(loader) for _ in session.epochs(1)] == [12]
    session.close()
    assert session.samples_seen == 96


def test_a_peek_or_an_evaluation_is_not_an_epoch():
    script = Script()
    with script.session(gm.MemoryMailbox()) as session:
        loader = session.shard(script.loader)
        next(iter(loader))
        for _ in session.epochs(2):
            for index, rows in enumerate(loader):
                script.step(rows)
                if index in (0, 5):
                    next(iter(loader))
            assert len(list(loader)) == 12
    assert len(script.rates) == 24
    assert session.samples_seen == 2 * 96


@pytest.mark.parametrize("by_signal", [False, True])
def test_a_stop_skips_the_remaining_epochs_and_keeps_the_steps(by_signal, tmp_path):
    script = Script()
    status = None
    try:
        with script.session(tmp_path, stop_on=[signal.SIGTERM]) as session:
            loader = session.shard(script.loader)
            for epoch in session.epochs(10**6):
                for rows in loader:
                    script.step(rows)
                if epoch == 0 and by_signal:
                    signal.raise_signal(signal.SIGTERM)
                elif epoch == 0:
                    main(["stop", str(tmp_path)])
    except SystemExit as error:
        status = error.code
    assert status == (143 if by_signal else None)
    assert session.samples_seen == 8 * len(script.rates)
    assert torch.equal(values(script.model), commit(tmp_path))


def test_two_nodes_split_the_epochs_and_save_one_model():
    store = gm.MemoryMailbox()
    meeting = threading.Barrier(2, timeout=60)
    run = gm.DiLoCo(4, 2, overlap_steps=0, quorum_size=2, flush_on_close=True)

    def train(name, script):
        with script.session(
            store, scheduler=script.scheduler, algorithm=run, learner_id=name
        ) as session:
            loader = session.shard(script.loader)
            epochs = session.epochs(8)
            assert session.progress == 0
            meeting.wait()
            for _ in epochs:
                script.epoch(loader)
            return values(script.model)

    scripts = [Script(epochs=8), Script(epochs=8, batch_size=4, seed=1)]
    with ThreadPoolExecutor() as threads:
        first, second = threads.map(train, "ab", scripts)
    assert torch.equal(first, second)
    assert 8 * len(scripts[0].rates) + 4 * len(scripts[1].rates) < 1.3 * 8 * 96
    assert [script.scheduler.last_epoch for script in scripts] == [96, 192]


def test_a_run_without_a_length_still_ends_with_the_epochs():
    script = Script()
    with script.session(gm.MemoryMailbox(), scheduler=script.scheduler) as session:
        assert session.progress is None
        loader = session.shard(script.loader)
        assert [script.epoch(loader) for _ in session.epochs(2)] == [12, 12]
    assert script.cautions() == ["length"]


def test_batches_in_a_loop_over_epochs_is_reported():
    script = Script()
    run = gm.DiLoCo.auto(total_samples=96)
    with script.session(gm.MemoryMailbox(), algorithm=run) as session:
        for _ in range(3):
            for rows in session.batches(script.loader):
                script.step(rows)
    assert sum("session.shard" in str(event) for event in script.events) == 1
