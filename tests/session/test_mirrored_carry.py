"""With the default ``carry`` a PyTorch model takes a commit in one pass, with the same result."""

import time

import pytest
import torch
from tests.session.models import QUICK
from tests.session.test_carry import Gated

import gradientmail as gm
from gradientmail.backend import backend_for

DTYPES = [torch.float32, torch.float16, torch.bfloat16]


def counter(box, dtype=torch.float32, outer_lr=2.0, name="a", **options):
    """With ``outer_lr=2`` the commit of ten steps is 20, which tells it from the snapshot."""
    model = torch.nn.ParameterList([torch.zeros(3, dtype=dtype)])
    algorithm = gm.DiLoCo(10, 1, outer_lr=outer_lr, outer_momentum=0.0, sync_warmup=0, **options)
    return model, gm.Session(model, box, algorithm=algorithm, learner_id=name, **QUICK)


def count(model, session, steps):
    for _ in range(steps):
        model[0].data.add_(1)
        session.step(samples=1)


def until_posted(session, number):
    handoff = session._handoff
    while not (handoff.news and any(one.record.round >= number for one in tuple(handoff.arrivals))):
        time.sleep(0.005)


def five_steps_late(box, model, session):
    """The snapshot is 10 and the model 15, and the commit waits for the next step."""
    count(model, session, 15)
    box.is_open = True
    until_posted(session, 0)


def spy_on(parameters, name, monkeypatch):
    calls, method = [], getattr(parameters, name)
    monkeypatch.setattr(parameters, name, lambda *a, **k: calls.append(a) or method(*a, **k))
    return calls


@pytest.mark.parametrize("dtype", DTYPES)
def test_one_array_is_staged_and_read(dtype, monkeypatch):
    box = Gated()
    model, session = counter(box, dtype)
    with session:
        staged = spy_on(session._parameters, "stage", monkeypatch)
        two_passes = spy_on(session._parameters, "carry_over", monkeypatch)
        five_steps_late(box, model, session)
        count(model, session, 1)
        assert model[0].tolist() == [20 + 6 / 2] * 3
        assert (len(staged), len(two_passes)) == (1, 0)
    assert model[0].tolist() == [20] * 3


@pytest.mark.parametrize("dtype", DTYPES)
def test_a_flush_keeps_all_steps_of_a_commit_that_came_before_close(dtype):
    box = Gated()
    model, session = counter(box, dtype, flush_on_close=True)
    with session:
        five_steps_late(box, model, session)
    assert model[0].tolist() == [20 + 5] * 3


def test_a_learner_that_pauses_for_several_commits_keeps_half_of_its_steps():
    box = Gated()
    model, session = counter(box)
    with session:
        five_steps_late(box, model, session)
        other_model, other = counter(box, name="b")
        with other:
            while other.rounds_seen < 2:
                count(other_model, other, 1)
                time.sleep(0.005)
        until_posted(session, other.rounds_seen)
        count(model, session, 1)
        assert model[0].tolist() == (other_model[0] + 6 / 2).tolist()


def test_after_ctrl_c_the_model_takes_the_commit_and_not_the_mirror_image(monkeypatch):
    def interrupt(*_, **__):
        raise KeyboardInterrupt

    box = Gated()
    model, session = counter(box)
    with session:
        five_steps_late(box, model, session)
        with monkeypatch.context() as patched:
            patched.setattr(session._parameters, "apply", interrupt)
            with pytest.raises(KeyboardInterrupt):
                count(model, session, 1)
        count(model, session, 1)
        assert model[0].tolist() == [20] * 3


def test_an_averaged_buffer_becomes_the_commit():
    box, model = Gated(), torch.nn.ParameterList([torch.zeros(3)])
    model.register_buffer("mean", torch.zeros(3))
    algorithm = gm.DiLoCo(10, 1, outer_lr=2.0, outer_momentum=0.0, sync_warmup=0)
    with gm.Session(model, box, algorithm=algorithm, buffers="average", **QUICK) as session:
        model.mean += 7
        five_steps_late(box, model, session)
        model.mean += 100
        count(model, session, 1)
        assert (model[0].tolist(), model.mean.tolist()) == ([23] * 3, [7] * 3)


@pytest.mark.parametrize("dtype", DTYPES)
def test_the_result_is_within_rounding_and_exact_where_nothing_moved(dtype):
    generator = torch.Generator().manual_seed(1)
    start, *ways = torch.randn(3, 300_000, generator=generator)
    start[:4] = torch.tensor([torch.finfo(dtype).min, torch.finfo(dtype).tiny / 4, 0.0, 0.3])
    for way in ways:
        way[:1000] = 0
    origin, commit, now = (x.to(dtype) for x in (start, *(start + 0.01 * way for way in ways)))
    model, image = torch.nn.ParameterList([now.clone()]), {"0": origin.clone()}
    parameters = backend_for(model).bind(model)
    parameters.mirror(image, {"0": commit}, image)
    parameters.apply(parameters.stage(image), mixing=0.5)
    error = model[0].double() - (commit.double() + (now.double() - origin.double()) / 2)
    largest = torch.stack([origin, commit, now]).double().abs().amax(0)
    assert (error.abs() <= 2 * torch.finfo(dtype).eps * largest + 1e-7).all()
    assert torch.equal(model[0][:1000], commit[:1000])


def test_a_float16_commit_at_the_end_of_the_range_stays_finite():
    model = torch.nn.ParameterList([torch.full((2,), 65472.0, dtype=torch.float16)])
    parameters, image = backend_for(model).bind(model), {"0": model[0].data.clone()}
    parameters.mirror(image, {"0": torch.full((2,), 65504.0, dtype=torch.float16)}, image)
    assert image["0"].tolist() == [65504.0] * 2
