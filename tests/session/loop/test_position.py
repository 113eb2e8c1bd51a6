"""A loop has one position, and a habit that would spoil a shared run is refused."""

import itertools
import math
import shutil
from collections import Counter

import pytest
import torch
from tests.session.loop.scripts import ROWS, Script, commit, run_at, together, values
from torch.optim.lr_scheduler import ExponentialLR, StepLR
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.session.session import worker_of

pytestmark = pytest.mark.filterwarnings("ignore:Detected call of")


def with_decay(script):
    script.optimizer = torch.optim.SGD(script.model.parameters(), 0.05)
    script.scheduler = ExponentialLR(script.optimizer, 0.9)
    return script


def scaled_step(script, scaler, *, overflows):
    scaler.scale(script.loss(ROWS) * (math.inf if overflows else 1)).backward()
    scaler.step(script.optimizer)
    scaler.update()
    script.optimizer.zero_grad()


def test_no_pattern_of_skipped_steps_shifts_the_global_step(sized):
    patterns = [each for count in range(4) for each in itertools.combinations(range(6), count)]
    for overflows in [(0, 2, 4), (1, 3, 5), *patterns][: sized(4, 44)]:
        script = Script()
        scaler = torch.amp.GradScaler("cpu")
        session = script.session(gm.MemoryMailbox())
        loader = session.shard(script.loader)
        tries = itertools.count()
        steps = []
        for _ in session.epochs(2):
            for _ in loader:
                scaled_step(script, scaler, overflows=next(tries) in overflows)
            steps.append(session.global_step)
        assert steps == [12, 24], overflows


def test_a_restart_whose_steps_are_all_skipped_finishes_the_run():
    script = with_decay(Script())
    scaler = torch.amp.GradScaler("cpu")
    with script.session(run_at(46, 48, paces=(1,)), scheduler=script.scheduler) as session:
        for _ in session.steps(48, samples=8, every=()):
            scaled_step(script, scaler, overflows=True)
            script.scheduler.step()
    assert session.progress == 1


def test_in_a_run_that_has_no_pace_only_a_late_nodes_first_step_lacks_its_rate():
    script = with_decay(Script())
    session = script.session(run_at(30, 48), scheduler=script.scheduler)
    loader = session.shard(script.loader)
    for _ in session.epochs(4):
        script.epoch(loader)
    assert script.rates == pytest.approx([0, *(0.05 * 0.9**step for step in range(31, 48))])


def test_a_step_that_the_run_lacks_at_its_end_has_the_last_rate():
    """A NaN costs the node its steps since the last commit."""
    script = with_decay(Script())
    with script.session(gm.MemoryMailbox(), scheduler=script.scheduler) as session:
        loader = session.shard(script.loader)
        for _ in session.epochs(1):
            for rows in loader:
                script.step(rows)
                script.scheduler.step()
                if len(script.rates) == 11:
                    script.model[0].weight.data.fill_(math.nan)
    assert len(script.rates) > 12
    assert script.rates[11:] == pytest.approx([0.05 * 0.9**11] * len(script.rates[11:]))
    assert (session.global_step, session.progress) == (12, 1)


def test_after_a_pass_the_loaders_length_is_that_of_the_pass():
    def node(script, session, meet):
        loader = session.shard(script.loader)
        passes = []
        for _ in session.epochs(3):
            meet()
            assert len(loader) == 48
            passes.append(len([script.step(rows) for rows in loader]))
            assert len(loader) == passes[-1]
            assert sum(1 for _ in loader) == len(loader) == 48
        assert len(loader) == 48
        return passes

    for passes in together(node, Script(batch_size=2), Script(batch_size=2)):
        assert min(passes) < 36


def test_epochs_of_unequal_length_are_each_read_whole():
    """The run counts in examples of the first epoch, so too few of them would round its end."""
    sizes = 128, 256, 768, 1536, 1536
    read = Counter()

    def node(script, session, meet):
        for epoch in session.epochs(len(sizes)):
            loader = session.shard(DataLoader(range(sizes[epoch]), 32, shuffle=True))
            for numbers in loader:
                meet()
                script.step(ROWS[numbers % len(ROWS)])
                if script.rates[-1]:
                    read.update((epoch, number) for number in numbers.tolist())

    together(node, Script(), Script())
    distinct = Counter(epoch for epoch, _ in read)
    assert [distinct[epoch] for epoch in range(3)] == [128, 256, 768]
    assert distinct[3] > 1536 - 32  # a batch may span two epochs of the same data
    assert distinct[4] > 0.85 * 1536
    assert read.total() < 1.15 * sum(sizes)


@pytest.mark.parametrize("breaks_both_loops", [False, True])
def test_nodes_that_break_at_the_last_step_finish_the_run(breaks_both_loops):
    def node(script, session, meet):
        loader = session.shard(script.loader)
        for _ in session.epochs(2):
            meet()
            for rows in loader:
                script.step(rows)
                if session.global_step >= 96:
                    break
            if breaks_both_loops and session.global_step >= 96:
                break
        session.close()
        return session.progress, values(script.model)

    store = gm.MemoryMailbox()
    for progress, result in together(node, Script(batch_size=2), Script(batch_size=2), store=store):
        assert progress == 1
        assert torch.equal(result, commit(store))


@pytest.mark.parametrize("steps", [0, 5])
def test_a_node_that_leaves_its_last_epoch_leaves_the_rest_of_the_job_to_others(steps):
    """That is what a script does which catches an error around its batches."""
    store = gm.MemoryMailbox()
    progress = []
    for limit in (steps, None):
        script = Script()
        with script.session(store) as session:
            loader = session.shard(script.loader)
            for epoch in session.epochs(2):
                for rows in itertools.islice(loader, limit if epoch else None):
                    script.step(rows)
        progress.append(session.progress)
    assert progress == pytest.approx([(12 + steps) / 24, 1])
    assert len(script.rates) == 12 - steps


def own_counter(script, session):
    for count, _ in enumerate(session.steps(48, samples=8, every=())):
        script.optimizer.param_groups[0]["lr"] = 0.01 / (1 + count)
        script.step()


def unknown_scheduler(script, session):
    for _ in session.steps(48, samples=8, every=()):
        script.step()
        script.scheduler.step()


def unstated_numbers(script, session):
    for _ in session.steps(48, samples=8):
        script.step()


HABITS = [
    (own_counter, "manual_lr"),
    (unknown_scheduler, "scheduler="),
    (unstated_numbers, "every="),
]


@pytest.mark.parametrize(("train", "remedy"), HABITS)
def test_a_node_with_a_lone_nodes_habit_cannot_join_another(train, remedy):
    store = gm.MemoryMailbox()
    first, second = Script(), Script()
    with first.session(store, learner_id="a", lease_every=0.2) as session:
        next(session.steps(48, samples=8, every=()))
        with pytest.raises(RuntimeError, match=remedy), second.session(store) as other:
            train(second, other)
    assert len(second.rates) <= 3


@pytest.mark.parametrize("train", [own_counter, unknown_scheduler, unstated_numbers])
def test_a_lone_node_with_a_habit_may_restart(train):
    script = Script()
    session = script.session(run_at(30, 48))
    train(script, session)
    assert (len(script.rates), len(script.cautions()), session.progress) == (18, 1, 1)


def test_a_nodes_own_killed_process_is_no_other_node(tmp_path):
    """Its lease has another name, and looks as if it had just been renewed."""
    run_at(30, 48, store=tmp_path / "run")
    lease = {"lease_every": 0.2, "lease_timeout": 1}
    with Script().session(tmp_path / "run", learner_id="killed", **lease) as session:
        next(session.steps(48, samples=8, every=()))
        shutil.copytree(tmp_path / "run", tmp_path / "after the kill")
    script = Script()
    session = script.session(tmp_path / "after the kill", **lease)
    live = []
    for _ in session.steps(48, samples=8):
        script.step()
        live.append(worker_of(session).run_state.live)
    assert (len(script.rates), script.cautions(), session.progress) == (18, ["every"], 1)
    assert live[0] == 1  # it has waited to see whether the other is alive


def test_the_arrival_of_another_node_never_fails_the_first():
    store = gm.MemoryMailbox()
    first, second = Script(), Script()
    run = gm.DiLoCo(2, 1, flush_on_close=True)
    numbers = []
    with (
        second.session(store, algorithm=run, learner_id="b") as other,
        first.session(store, algorithm=run) as session,
    ):
        for step in session.steps(10**6):
            numbers.append(step)
            first.step()
            if step == 0:
                next(others := other.steps(10**6, every=()))
            second.step()
            next(others)
            if step > len(numbers) + 4:
                break
    assert first.cautions() == ["every"]


def test_a_late_habit_ends_only_the_newcomer_which_keeps_its_steps():
    """The session was not given a scheduler that first lowers the rate after 20 of its calls."""
    store = gm.MemoryMailbox()
    scripts = Script(), Script()

    def node(script, session, meet):
        scheduler = StepLR(script.optimizer, 20)
        try:
            for _ in session.steps(100, samples=8, every=()):
                meet()
                script.step()
                scheduler.step()
        except RuntimeError as error:
            return str(error)
        return session.progress

    results = together(node, *scripts, store=store, lease_every=0.2)
    results.remove(1)
    assert "came first finish the run" in results[0]
    assert min(len(script.rates) for script in scripts) == 21
    assert sum(len(script.rates) for script in scripts) <= 101


@pytest.mark.parametrize("batches", [24, 22])
def test_a_script_that_steps_on_each_epochs_first_batch_has_the_plain_global_step(batches):
    script = Script()
    session = script.session(gm.MemoryMailbox(), manual_lr=True)
    loader = session.shard(DataLoader(ROWS[: 4 * batches], 4))
    for _ in session.epochs(4):
        for index, rows in enumerate(loader):
            script.loss(rows).backward()
            if index % 4 == 0:
                script.update()
    assert (session.global_step, len(script.rates), script.cautions()) == (24, 24, [])
    assert all(script.rates)


def test_the_scheduler_of_an_unknown_optimizer_is_reported():
    script = Script()
    session = script.session(run_at(30, 48))
    with_decay(script)
    for _ in session.steps(48, samples=8, every=()):
        script.step()
        script.scheduler.step()
    assert script.cautions() == ["optimizer", "scheduler"]


@pytest.mark.parametrize("reads_again", [False, True])
def test_a_length_that_may_have_been_meant_for_a_whole_pass_is_reported(reads_again):
    script = Script()
    session = script.session(run_at(30, 48))
    loader = session.shard(script.loader)
    lengths = []
    for _ in session.epochs(4):
        for rows in loader:
            script.step(rows)
        lengths += [len(loader), sum(1 for _ in loader)]
        if reads_again:
            assert len(loader) == 12
    assert lengths == [6, 12, 12, 12]
    assert script.cautions() == ([] if reads_again else ["length of share"])


def test_a_node_that_gets_only_the_last_step_number_can_still_read_a_batch():
    store = run_at(48, 48)
    script = Script()
    with script.session(store, restart=True) as session:
        numbers = session.steps(48, samples=8, every=())
        batches = session.batches(script.loader)
        for _ in numbers:
            script.step(next(batches))
    assert script.rates == [0]
    assert torch.equal(values(script.model), commit(store))


@pytest.mark.parametrize("is_reported", [False, True])
def test_a_replayed_step_after_the_end_leaves_the_final_model(is_reported):
    """As in the replay of a CUDA graph, the weights change without the optimizer's Python code."""
    store = run_at(48, 48)
    script = Script()
    seen = []
    with script.session(store, restart=True) as session:
        for _ in session.steps(48, samples=8, every=()):
            for _ in range(2):
                for weight in script.model.parameters():
                    weight.data += 1
                if is_reported:
                    session.step()
                    seen.append(values(script.model))  # where a script saves its model
    seen.append(values(script.model))
    assert [torch.equal(each, commit(store)) for each in seen] == [True] * (1 + 2 * is_reported)
