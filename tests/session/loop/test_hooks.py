"""A session that has the optimizer counts each step once, and scales its learning rates."""

import itertools
import math

import pytest
import torch
from safetensors.torch import load_file
from tests.session.loop.scripts import ROWS, Script, one_epoch, run_at, values
from tests.session.ranks.launch import until

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.session.session import worker_of
from gradientmail.utils import step_observer


@pytest.fixture(autouse=True)
def _no_earlier_observers():
    """A session that an earlier test has left open may hook all of the process's optimizers."""
    for reference in step_observer._observers.copy():
        if observer := reference():
            observer.remove()


def steps_in(events):
    return next(event.steps for event in events if isinstance(event, gm.events.Closed))


@pytest.mark.parametrize(
    ("loop", "tokens", "samples"),
    [("shard", 100, 96), ("batches", 100, 1200), ("batches", None, 96), ("own", None, 6)],
)
def test_two_optimizers_with_accumulation_make_one_step(loop, tokens, samples):
    script = Script()
    optimizers = [
        torch.optim.SGD(part.parameters()) for part in (script.model[:2], script.model[2])
    ]
    events = []
    store = gm.MemoryMailbox()
    with script.session(store, optimizer=optimizers, callbacks=[events.append]) as session:
        loader = script.loader
        if loop != "own":
            loader = one_epoch(session, loader) if loop == "shard" else session.batches(loader)
        for index, rows in enumerate(itertools.islice(loader, 12)):
            (loss := script.loss(rows)).backward()
            for optimizer in optimizers * (index % 2):
                optimizer.step()
            if tokens:
                session.step(samples=tokens, loss=loss)
    assert (steps_in(events), session.samples_seen) == (6, samples)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_another_optimizer_counts_if_it_trains_the_model(is_replaced):
    script = Script()
    unrelated = Script()
    with script.session(gm.MemoryMailbox()) as session:
        loader = session.shard(script.loader)
        for _ in session.epochs(3):
            for index, rows in enumerate(loader):
                unrelated.step()
                if index % 2:
                    script.step(rows)
            if is_replaced:
                script.optimizer = torch.optim.Adam(script.model.parameters())
    # The new optimizer is hooked once the weights have shown its steps, which takes two of them.
    assert steps_in(script.events) == 18 - 2 * is_replaced
    assert (session.global_step, session.progress) == (18, 1)
    assert script.cautions() == ["optimizer"] * is_replaced


def test_another_optimizer_counts_if_it_trains_only_a_small_part():
    script = Script()
    with script.session(gm.MemoryMailbox()) as session:
        loader = session.shard(script.loader)
        for epoch in session.epochs(3):
            if epoch == 1:
                script.optimizer = torch.optim.Adam(script.model[2].parameters())
            for rows in loader:
                script.step(rows)
    assert steps_in(script.events) == 36 - 2
    assert script.cautions() == ["optimizer"]


@pytest.mark.parametrize("has_commits", [False, True])
def test_a_step_that_joins_applies_no_gradient_of_the_replaced_weights(has_commits):
    store = run_at(1, 48) if has_commits else gm.MemoryMailbox()
    script = Script()
    expected = Script()
    if has_commits:
        gm.align(expected.model, store)
    else:
        expected.step()
    with script.session(store):
        script.step()
        assert torch.equal(values(script.model), values(expected.model))


def test_a_step_that_the_scaler_skips_is_not_counted():
    script = Script()
    scaler = torch.amp.GradScaler("cpu")
    events = []
    with script.session(gm.MemoryMailbox(), callbacks=[events.append]) as session:
        for index, rows in enumerate(one_epoch(session, script.loader)):
            scaler.scale(script.loss(rows) * (math.inf if index in (0, 5) else 1)).backward()
            scaler.step(script.optimizer)
            scaler.update()
            script.optimizer.zero_grad()
    assert (index, steps_in(events), session.progress) == (11, 10, 1)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("is_compiled", [False, pytest.param(True, marks=pytest.mark.full_size)])
def test_all_groups_get_the_factor_until_the_session_closes(is_compiled):
    def moves():
        before = [weight.detach().clone() for weight in weights]
        for weight in weights:
            weight.grad = torch.ones_like(weight)
        step()
        return [(old - new).mean().item() for old, new in zip(before, weights, strict=True)]

    script = Script()
    weights = list(script.model.parameters())
    optimizer = torch.optim.SGD([{"params": [weight]} for weight in weights], lr=0.25)
    step = torch.compile(optimizer.step, backend="eager") if is_compiled else optimizer.step
    run = gm.DiLoCo.auto(rate_factor=2.0)
    script.session(gm.MemoryMailbox(), optimizer=optimizer, algorithm=run)  # a cell's first run
    with script.session(gm.MemoryMailbox(), optimizer=optimizer, algorithm=run) as session:
        for _ in session.steps(3, every=()):
            assert moves() == pytest.approx([0.5] * 6)
    step = optimizer.step
    assert moves() == pytest.approx([0.25] * 6)


def test_export_has_the_statistics_of_a_new_run(tmp_path):
    run_at(1, 1, store=tmp_path / "run")
    assert main(["export", str(tmp_path / "run"), str(tmp_path / "model.safetensors")]) == 0
    assert load_file(tmp_path / "model.safetensors")["1.running_mean"].all()


@pytest.mark.parametrize("buffers", ["local", "average"])
def test_an_existing_run_decides_on_the_buffers(buffers):
    store = gm.MemoryMailbox()
    first, second = Script(), Script()
    first.model.register_buffer("other", torch.ones(2))
    second.model.register_buffer("other", torch.zeros(2))
    first.step()
    with first.session(store, buffers=buffers, learner_id="first") as session:
        assert session.rounds_seen == -1
        second.session(store).close()
    assert second.model[1].running_mean.any() == second.model.other.any() == (buffers == "average")


def test_twins_that_report_no_loss_are_found():
    store = gm.MemoryMailbox()
    events = []

    def found():
        return [(x.learner, x.other) for x in events if isinstance(x, gm.events.SameBatches)]

    sessions = []
    for name, seed in [("a", 0), ("other", 1), ("twin", 0)]:
        script = Script()
        session = script.session(store, optimizer=None, learner_id=name, callbacks=[events.append])
        sessions.append((script, session, seed))
    for script, _, seed in sessions:
        torch.manual_seed(seed)
        for _ in range(128):
            script.step(ROWS[torch.randint(96, (8,))])
    until(found)
    for _, session, _ in sessions:
        session.close()
    assert [set(pair) for pair in found()] == [{"a", "twin"}]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"optimizer": "adam"}, "step hooks"),
        ({"optimizer": []}, "empty"),
        ({"scheduler": math.cos}, "LRScheduler"),
        ({"ema": [ROWS]}, "ema_decay"),
        ({"ema": [ROWS], "ema_decay": 0.9}, "same order"),
        ({"optimizer": None, "ema": [ROWS]}, "need optimizer"),
    ],
)
def test_unusable_arguments_are_refused(options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        Script().session(gm.MemoryMailbox(), **options)


@pytest.mark.parametrize(
    "length",
    [
        {"epochs": 1, "steps": 1},
        {"epochs": 0},
        {"epochs": 1.5},
        {"steps": 5},
        {"epochs": range(0, 4, 2)},
    ],
)
def test_an_unusable_length_creates_no_run(length, tmp_path):
    script = Script()
    refusal = pytest.raises((TypeError, ValueError), match=r"epochs|steps")
    with refusal, script.session(tmp_path) as session:
        session.shard(script.loader, **length)
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize("loop", ["shard and step", "batches and step", "step"])
@pytest.mark.parametrize("accumulation", [1, 3])
def test_steps_that_fire_no_hook_count_and_are_kept(loop, accumulation):
    """As in the replay of a CUDA graph, the weights change without the optimizer's Python code."""
    script = Script()
    store = gm.MemoryMailbox()
    events = []
    run = gm.DiLoCo(8, 2, overlap_steps=0, flush_on_close=True, outer_lr=1, outer_momentum=0)
    bias = script.model[2].bias.detach()
    expected = bias.item() + 12 // accumulation
    with script.session(store, algorithm=run, callbacks=[events.append]) as session:
        loader = one_epoch(session, script.loader) if "shard" in loop else script.loader
        if "batches" in loop:
            loader = session.batches(loader)
        assert session.rounds_seen == -1
        for count, _ in zip(range(1, 14), loader, strict=False):
            if count == 13:
                break
            for weight in script.model.parameters():
                weight.data += count % accumulation == 0
            session.step(samples=8)
    assert steps_in(events) == 12 // accumulation
    assert bias.item() == pytest.approx(expected)


def test_snapshots_claim_no_rate_factor_once_the_steps_are_replayed():
    script = Script()
    run = gm.DiLoCo.auto(rate_factor=2.0)
    applied = []
    with script.session(gm.MemoryMailbox(), algorithm=run) as session:
        for step in session.steps(4, every=()):
            if step:
                for weight in script.model.parameters():
                    weight.data += 1
            else:
                script.step()
            session.step()
            applied.append(worker_of(session).learner.rates.factor.is_applied)
    assert (applied[0], applied[-1]) == (True, False)


def test_replays_that_the_script_never_reports_count_after_a_while():
    script = Script()
    bias = script.model[2].bias.detach()
    expected = bias.item() + 100
    events = []
    run = gm.DiLoCo(8, 2, overlap_steps=0, flush_on_close=True, outer_lr=1, outer_momentum=0)
    with script.session(gm.MemoryMailbox(), algorithm=run, callbacks=[events.append]) as session:
        for _ in session.steps(100, every=()):
            for weight in script.model.parameters():
                weight.data += 1
    assert (steps_in(events), bias.item()) == (36, pytest.approx(expected))


@pytest.mark.parametrize("changes", ["one tensor, reported", "all tensors"])
def test_a_forward_pass_that_changes_weights_is_no_step(changes):
    script = Script()
    script.model.register_parameter("frozen", torch.nn.Parameter(ROWS.to_sparse(), False))
    script.optimizer = torch.optim.SGD(script.model.parameters(), lr=0.01)
    weights = [script.model[0].weight] if "one" in changes else script.model[0:3].parameters()
    weights = list(weights)
    events = []
    with script.session(gm.MemoryMailbox(), callbacks=[events.append]) as session:
        for count, rows in enumerate(one_epoch(session, script.loader), 1):
            for weight in weights:
                weight.data += 1e-3
            script.loss(rows).backward()
            if count % 4 == 0:
                script.update()
            if "reported" in changes:
                session.step()
    assert steps_in(events) == 3


def test_two_updates_on_a_batch_count_it_once():
    script = Script()
    with script.session(gm.MemoryMailbox()) as session:
        for rows in itertools.islice(session.batches(script.loader), 12):
            script.step(rows)
            script.step(rows)
            session.step(samples=8)
    assert (steps_in(script.events), session.samples_seen) == (12, 96)


def test_a_loop_that_leaves_a_part_frozen_is_told_to_unfreeze_it():
    script = Script()
    refusal = pytest.raises(ValueError, match=r"requires_grad_\(True\) before the iteration ends")
    with refusal, script.session(gm.MemoryMailbox()) as session:
        for _ in session.steps(1000, every=()):
            script.model[2].requires_grad_(False)
            script.step()
