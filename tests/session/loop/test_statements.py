"""What a script states, because the session cannot know it, and how a user checks a port."""

import pickle
import random
from itertools import islice

import pytest
import torch
from tests.session.loop.scripts import ROWS, Script, commit, one_epoch, run_at, together, values
from torch import nn
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.features.admission.keys import JOBS


def limited(script, session, meet=lambda: None, *, limit=30, breaks=False, **shard):
    """Train for at most ``limit`` steps of 4 epochs. Returns the weights after each epoch."""
    saved = []
    loader = session.shard(script.loader, **shard)
    for _ in session.epochs(4, max_steps=limit):
        meet()
        for count, rows in enumerate(loader, 1):
            script.loss(rows).backward()
            if count % script.accumulation == 0:
                script.update()
                if breaks and session.global_step >= limit:
                    break
        saved.append(values(script.model))
    return saved


@pytest.mark.parametrize(
    ("limit", "steps", "epochs"), [(5, 5, 1), (24, 24, 2), (30, 30, 3), (99, 48, 4)]
)
def test_a_lone_node_makes_max_steps_or_all_its_epochs(limit, steps, epochs):
    script = Script()
    session = script.session(gm.MemoryMailbox())
    assert len(limited(script, session, limit=limit)) == epochs
    assert (len(script.rates), session.global_step, session.progress) == (steps, steps, 1)
    assert script.cautions() == []


@pytest.mark.parametrize("breaks", [False, True])
def test_nodes_share_max_steps_and_save_one_model(breaks):
    scripts = Script(batch_size=2), Script(batch_size=2)
    store = gm.MemoryMailbox()

    def train(*arguments):
        return limited(*arguments, limit=101, breaks=breaks)

    for saved in together(train, *scripts, store=store):
        assert torch.equal(saved[-1], commit(store))
    assert 101 <= sum(len(script.rates) for script in scripts) <= 101 + 12
    assert [script.cautions() for script in scripts] == [[], []]


def test_a_script_that_breaks_at_its_limit_saves_the_runs_result():
    script = Script()
    store = gm.MemoryMailbox()
    algorithm = gm.DiLoCo(7, 1, flush_on_close=True)
    saved = limited(script, script.session(store, algorithm=algorithm), breaks=True)
    assert torch.equal(saved[-1], commit(store))


def test_a_late_node_makes_the_rest_of_max_steps():
    script = Script()
    assert len(limited(script, script.session(run_at(20, 30)))) == 2
    assert len(script.rates) == 10


def test_max_steps_counts_optimizer_steps_and_so_needs_the_accumulation():
    script = Script(accumulation=3)
    limited(script, script.session(gm.MemoryMailbox()), limit=10, accumulation=3)
    assert len(script.rates) == 10
    script = Script(accumulation=3)
    with (
        pytest.raises(ValueError, match="accumulation=3"),
        script.session(gm.MemoryMailbox()) as session,
    ):
        limited(script, session)


@pytest.mark.parametrize("first", [0, 1])
def test_max_steps_refuses_a_range_even_before_the_script_resumes(first):
    with pytest.raises(ValueError, match="number of epochs"):
        Script().session(gm.MemoryMailbox()).epochs(range(first, 5), max_steps=9)


@pytest.mark.parametrize("leaves_both_loops", [False, True])
def test_a_lone_node_that_leaves_an_epoch_is_told_of_max_steps(leaves_both_loops):
    script = Script()
    with script.session(gm.MemoryMailbox()) as session:
        loader = session.shard(script.loader)
        for _ in session.epochs(1):
            for _, rows in zip(range(5), loader, strict=False):
                script.step(rows)
            if leaves_both_loops:
                break
    (caution,) = (each for each in script.events if isinstance(each, gm.events.LoopCaution))
    assert "max_steps" in caution.advice


class ByEpochNumber:
    """A scheduler like timm's, which is no ``LRScheduler``."""

    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.step(0)

    def step(self, epoch):
        for group in self.optimizer.param_groups:
            group["initial_lr"] = 0.001
            group["lr"] = 0.001 * (1 + epoch)


def test_a_late_node_gets_the_rate_of_a_scheduler_that_is_stepped_with_the_epoch():
    script = Script()
    scheduler = ByEpochNumber(script.optimizer)
    session = script.session(run_at(30, 48), scheduler=scheduler)
    loader = session.shard(script.loader)
    for epoch in session.epochs(4):
        for rows in loader:
            script.step(rows)
        scheduler.step(epoch + 1)
    assert script.rates == [0] + 6 * [0.003] + 12 * [0.004]
    assert script.cautions() == []


def test_a_scheduler_that_counts_its_own_calls_is_refused():
    class Counting(ByEpochNumber):
        def step(self, epoch=None):
            self.calls = getattr(self, "calls", 0) + 1

    script = Script()
    with pytest.raises(TypeError, match="Counting"):
        script.session(gm.MemoryMailbox(), scheduler=Counting(script.optimizer))


def test_a_break_is_noticed_if_the_loop_is_kept_in_a_variable():
    script = Script()
    store = gm.MemoryMailbox()
    session = script.session(store)
    loader = session.shard(script.loader)
    epochs = session.epochs(4)
    for _ in epochs:
        for rows in loader:
            script.step(rows)
        session.end_run()
        break
    assert isinstance(script.events[-1], gm.events.Closed)
    assert list(epochs) == []


def test_a_loop_in_a_variable_can_be_continued():
    script = Script()
    steps = script.session(gm.MemoryMailbox()).steps(9, every=())
    seen = [next(steps)]
    script.step()
    for _ in range(3):
        for step in steps:
            seen.append(step)
            script.step()
            if step % 4 == 3:
                break
    assert seen == list(range(9))


def test_a_loop_that_is_continued_repeats_no_epoch():
    script = Script()
    session = script.session(gm.MemoryMailbox())
    loader = session.shard(script.loader)
    epochs = session.epochs(6)
    seen = []
    for phase in (2, 4):
        for epoch in islice(epochs, phase):
            seen.append(epoch)
            for rows in islice(loader, 5):
                script.step(rows)
    assert seen == list(range(6))


def weights_after(mailbox, *, shuffle, seed=0):
    torch.manual_seed(seed)
    random.seed(seed)
    model = nn.Sequential(nn.Linear(4, 16), nn.Dropout(0.3), nn.Linear(16, 1))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    loader = DataLoader(ROWS, 8, shuffle=shuffle)
    epochs = range(3)
    events = []
    if mailbox is not None:
        session = gm.Session(model, mailbox, optimizer=optimizer, callbacks=[events.append])
        loader = session.shard(loader)
        epochs = session.epochs(3)
    for _ in epochs:
        for rows in loader:
            optimizer.zero_grad()
            (model(rows * random.random()) - 1).square().mean().backward()
            optimizer.step()
    assert [event for event in events if event.level > gm.events.Joined.level] == []
    return values(model)


def test_a_lone_node_repeats_itself_and_without_shuffling_the_plain_script():
    plain = weights_after(None, shuffle=False)
    assert torch.allclose(weights_after(gm.MemoryMailbox(), shuffle=False), plain, atol=1e-5)
    first, second = (weights_after(gm.MemoryMailbox(), shuffle=True) for _ in range(2))
    assert torch.allclose(first, second, atol=1e-5)
    assert not torch.allclose(first, plain, atol=1e-3)


def test_only_the_runs_creator_keeps_the_scripts_random_numbers():
    store = gm.MemoryMailbox()

    def first_draw():
        script = Script()
        torch.manual_seed(1)
        with script.session(store) as session:
            next(session.steps(10, every=()))
            drawn = torch.rand(1).item(), random.random(), session.seed
            script.step()  # a run without a commit would be created anew
        return drawn

    creator, second, third = (first_draw() for _ in range(3))
    assert creator[0] == torch.rand(1, generator=torch.Generator().manual_seed(1)).item()
    assert all(len(set(drawn)) == 3 for drawn in zip(creator, second, third, strict=True))


def test_a_model_that_begins_in_eval_mode_trains_on_each_example_once():
    script = Script()
    script.model.eval()
    seen = []
    with script.session(gm.MemoryMailbox()) as session:
        loader = one_epoch(session, DataLoader(range(96), 4, shuffle=True))
        for count, numbers in enumerate(loader, 1):
            script.loss(ROWS[numbers]).backward()
            seen += numbers.tolist()
            if count % 8 == 0:
                script.update()
    assert sorted(seen) == list(range(96))


def test_a_baseline_before_a_model_leaves_eval_mode_is_an_evaluation():
    script = Script()
    script.model.eval()
    session = script.session(run_at(30, 48))
    loader = session.shard(script.loader)
    validation = session.shard(DataLoader(ROWS[:40], 8))
    for _ in session.epochs(4):
        script.model.eval()
        assert len(list(validation)) == 5
        script.model.train()
        for rows in loader:
            script.step(rows)
    assert (len(script.rates), session.global_step, script.cautions()) == (18, 48, [])


def finish_with(store, rows, epochs=2):
    script = Script()
    session = script.session(store, restart=True)
    loader = session.shard(DataLoader(rows, 8))
    for _ in session.epochs(epochs):
        for batch in loader:
            script.step(batch)
    return values(script.model)


def test_a_finished_trial_on_a_subset_refuses_the_full_data():
    store = gm.MemoryMailbox()
    finish_with(store, ROWS[:16])
    with pytest.raises(gm.RunConfigMismatch):
        finish_with(store, ROWS)


def test_a_finished_loop_of_a_version_that_recorded_no_job_takes_any_length(tmp_path):
    result = finish_with(tmp_path, ROWS[:48])
    for record in (tmp_path / JOBS).glob("*/*.json"):
        record.unlink()
    assert torch.equal(finish_with(tmp_path, ROWS[:48], epochs=5), result)


def test_both_nodes_of_a_short_job_hear_that_they_read_the_same_batches():
    draw = torch.Generator().manual_seed(0)
    batches = [
        torch.randn(8, 4, generator=draw) * (1 + count % 7 * count % 5) for count in range(99)
    ]

    def train(script, session, meet):
        stream = iter(batches)
        for _ in session.steps(100, every=()):
            meet()
            script.step(next(stream))

    scripts = Script(), Script()
    for script in scripts:
        script.model = nn.Linear(4, 1)
        script.optimizer = torch.optim.SGD(script.model.parameters(), 1e-4)
    together(train, *scripts)
    for script in scripts:
        assert sum(isinstance(event, gm.events.SameBatches) for event in script.events) == 1


def test_a_spawn_context_that_version_0_8_0_has_pickled_still_loads():
    stored = b"\x80\x02cgradientmail.runtime.workers\n_Context\nq\x00)\x81q\x01."
    assert type(pickle.loads(stored)) is type(gm.spawn_context())
