"""A port that would go wrong on several nodes hears of it on one. A correct port never does."""

import pytest
import torch
from tests.session.loop.scripts import Script, together
from torch.optim.lr_scheduler import ExponentialLR, LambdaLR, LinearLR, ReduceLROnPlateau

import gradientmail as gm


def nothing(*_):
    pass


def cautions_of(make, *, epochs=2, loop="epochs", **options):
    """``make(optimizer)`` returns the given schedulers, and the calls after a step and an epoch."""
    script = Script()
    optimizer = script.optimizer = torch.optim.SGD(script.model.parameters(), lr=0.1)
    given, after_step, after_epoch = make(optimizer)
    with script.session(gm.MemoryMailbox(), scheduler=given, **options) as session:
        if loop == "steps":
            for step in session.steps(12, every=()):
                script.step()
                after_step(session, step)
            return script.cautions()
        loader = session.shard(script.loader)
        for epoch in session.epochs(epochs):
            for index, rows in enumerate(loader):
                script.step(rows)
                after_step(session, 12 * epoch + index)
            after_epoch(epoch)
    return script.cautions()


def by_hand(step_of):
    def make(optimizer):
        def after_step(session, count):
            optimizer.param_groups[0]["lr"] = 0.1 * (1 - step_of(session, count + 1) / 50)

        return None, after_step, nothing

    return make


def by_epoch_number(optimizer):
    return None, nothing, lambda epoch: optimizer.param_groups[0].update(lr=0.05 / (epoch + 1))


def scheduler(*, is_given, per):
    def make(optimizer):
        made = ExponentialLR(optimizer, 0.9)
        calls = [lambda *_: made.step(), nothing]
        return made if is_given else None, *(calls if per == "step" else reversed(calls))

    return make


def plateau_within_epochs(optimizer):
    plateau = ReduceLROnPlateau(optimizer, patience=0)
    return None, lambda _, count: count % 5 or plateau.step(1.0), nothing


def taking_turns(optimizer):
    warmup, decay = LinearLR(optimizer, total_iters=6), ExponentialLR(optimizer, 0.9)
    return [warmup, decay], lambda _, count: (warmup if count < 6 else decay).step(), nothing


def every_other_epoch(optimizer):
    decay = ExponentialLR(optimizer, 0.9)
    return decay, nothing, lambda epoch: epoch % 2 and decay.step()


def warmup_by_hand_beside_a_scheduler(optimizer):
    decay = LambdaLR(optimizer, lambda epoch: 0.5**epoch)
    _, after_step, _ = by_hand(lambda _, count: 50 - count)(optimizer)
    return decay, after_step, lambda _: decay.step()


@pytest.mark.parametrize(
    ("make", "loop", "epochs", "subjects"),
    [
        (by_hand(lambda _, count: count), "epochs", 1, ["counter"]),
        (warmup_by_hand_beside_a_scheduler, "epochs", 1, ["counter"]),
        (scheduler(is_given=False, per="step"), "epochs", 1, ["scheduler"]),
        (scheduler(is_given=False, per="step"), "steps", 1, ["scheduler"]),
        (scheduler(is_given=False, per="epoch"), "epochs", 2, ["scheduler"]),
        (taking_turns, "epochs", 1, []),
        (every_other_epoch, "epochs", 2, []),
        (by_hand(lambda session, _: session.global_step), "epochs", 2, ["counter"]),
        (by_hand(lambda _, step: step), "steps", 1, ["counter"]),
        (by_epoch_number, "epochs", 3, []),
        (plateau_within_epochs, "epochs", 2, []),
        (scheduler(is_given=True, per="step"), "epochs", 3, []),
        (scheduler(is_given=True, per="epoch"), "epochs", 3, []),
    ],
)
def test_a_rate_that_the_session_cannot_follow_is_reported(make, loop, epochs, subjects):
    assert cautions_of(make, epochs=epochs, loop=loop) == subjects


@pytest.mark.parametrize("loop", ["epochs", "steps"])
@pytest.mark.parametrize(
    "make", [by_hand(lambda session, _: session.global_step), scheduler(is_given=False, per="step")]
)
def test_a_script_that_states_that_its_rate_follows_the_run_is_not_warned(make, loop):
    assert cautions_of(make, loop=loop, manual_lr=True) == []


@pytest.mark.parametrize("is_stated", [False, True])
@pytest.mark.parametrize("is_after_pass", [False, True])
def test_a_step_on_the_rest_of_an_epoch_counts(is_stated, is_after_pass):
    script = Script(batch_size=4, epochs=8)
    session = script.session(gm.MemoryMailbox(), scheduler=script.scheduler)
    loader = session.shard(script.loader, accumulation=5 if is_stated else None)
    for _ in session.epochs(2):
        for count, rows in enumerate(loader, 1):
            script.loss(rows).backward()
            if count % 5 == 0 or (count == 24 and not is_after_pass):
                script.update()
                script.scheduler.step()
        if is_after_pass:
            script.update()
            script.scheduler.step()
    assert script.cautions() == []
    assert (session.global_step, session.progress) == (10, 1)


def test_a_second_training_pass_is_kept_and_reported():
    script = Script()
    session = script.session(gm.MemoryMailbox())
    loader = session.shard(script.loader)
    for _ in session.epochs(2):
        for rows in (rows for _ in range(2) for rows in loader):
            script.step(rows)
    assert script.cautions() == ["second pass"]
    assert script.events[-1].steps == 48


def test_a_script_that_relies_on_the_length_of_a_pass_is_told():
    def node(script, session, meet):
        loader = session.shard(script.loader)
        for _ in session.epochs(2):
            meet()
            batches = iter(loader)
            with pytest.raises(StopIteration, match=r"len\(loader\)"):  # noqa: PT012
                for _ in range(len(loader)):
                    script.step(next(batches))
                    len(loader)

    scripts = Script(batch_size=2), Script(batch_size=2)
    together(node, *scripts)
    assert [script.cautions() for script in scripts] == [["length"]] * 2
