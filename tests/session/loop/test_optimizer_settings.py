"""A rate may be a tensor, an optimizer may hold others, and a step may come before the loop."""

import pytest
import torch
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.optim.lr_scheduler import LinearLR
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.events import LoopCaution
from gradientmail.session.loop import cautions, rate_watch
from gradientmail.session.loop.script_schedulers import Schedulers


def train(folder, model, optimizer, *, before_loop=lambda: None, each_step=lambda: None, **options):
    """Train the first of two epochs, in which each gradient is 1. Return the run's samples."""
    with gm.Session(model, folder, optimizer=optimizer, poll_interval=0.01, **options) as session:
        loader = session.shard(DataLoader(torch.ones(6, 1), 1))
        epochs = session.epochs(2)
        before_loop()
        for _ in epochs:
            for inputs in loader:
                each_step()
                model.zero_grad()
                model(inputs).sum().backward()
                optimizer.step()
            break
    return session.samples_seen


def new(rate, kind=torch.optim.AdamW):
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model, kind(model.parameters(), rate)


def test_a_rate_in_a_tensor_is_compared_as_a_number(tmp_path):
    train(tmp_path, *new(0.01))
    with pytest.raises(gm.RunConfigMismatch, match=r"lr is 0\.3 here, and 0\.01 in"):
        train(tmp_path, *new(torch.tensor(0.3)))
    train(tmp_path, *new(torch.tensor(0.01)))


def test_a_scheduler_that_writes_into_the_tensor_does_not_change_the_job(tmp_path):
    saved = None
    for _ in range(2):
        model, optimizer = new(torch.tensor(0.01))
        scheduler = LinearLR(optimizer, 0.1, total_iters=20)
        if saved:
            optimizer.load_state_dict(saved)
        train(tmp_path, model, optimizer, scheduler=scheduler)
        scheduler.step()
        saved = optimizer.state_dict()
    assert "optimizer.0.lr: 0.01\n" in f"{gm.status(tmp_path, verbose=True)}\n"


def test_a_schedule_of_the_scripts_own_is_noticed_in_a_tensor(tmp_path):
    rate = torch.tensor(0.01)
    events = []
    train(tmp_path, *new(rate), each_step=lambda: rate.mul_(0.9), callbacks=[events.append])
    subjects = [event.subject for event in events if isinstance(event, LoopCaution)]
    assert cautions.OWN_COUNTER.subject in subjects


def test_no_step_waits_for_a_rate_that_is_still_on_its_way(monkeypatch):
    class Late(rate_watch.Reading):
        has_arrived = False

        def is_ready(self):
            return Late.has_arrived

        def result(self):
            assert Late.has_arrived
            return super().result()

    rate = torch.tensor(0.01)
    _, optimizer = new(rate)
    monkeypatch.setattr(rate_watch, "read_rate", lambda _: Late(rate))
    warned = []
    watch = rate_watch.RateWatch(Schedulers([]), lambda habit, _: warned.append(habit))
    for _ in range(3):
        rate.mul_(0.9)
        watch.before_step(optimizer, is_idle=False)
        watch.after_step(optimizer)
    assert warned == []
    Late.has_arrived = True
    watch.after_step(optimizer)
    assert warned == [cautions.OWN_COUNTER]


class Container(torch.optim.Optimizer):
    """It has groups of its own, which no step reads."""

    def __init__(self, part):
        self.parts = [part]
        super().__init__(part.param_groups[0]["params"], {"lr": 5.0})

    def step(self):
        self.parts[0].step()


class Collection:
    def __init__(self, part):
        self.parts = {"all": part}

    def step(self):
        self.parts["all"].step()


@pytest.mark.parametrize("wrap", [Container, Collection])
def test_the_optimizer_that_really_steps_gets_the_factor_and_is_compared(tmp_path, wrap):
    algorithm = gm.DiLoCo.auto(rate_factor=2)
    model, optimizer = new(0.01, torch.optim.SGD)
    weights = []

    def note():
        weights.append(model.weight.item())

    assert train(tmp_path, model, wrap(optimizer), each_step=note, algorithm=algorithm) == 6
    assert weights[1] == pytest.approx(-0.02)
    model, optimizer = new(0.3, torch.optim.SGD)
    with pytest.raises(gm.RunConfigMismatch, match=r"lr is 0\.3 here"):
        train(tmp_path, model, wrap(optimizer), algorithm=algorithm)


@pytest.mark.parametrize("is_warm_up", [False, True])
def test_a_step_before_the_loop_is_no_training(tmp_path, is_warm_up):
    model, optimizer = new(0.01)
    step = optimizer.step if is_warm_up else lambda: get_optimizer_state_dict(model, optimizer)
    assert train(tmp_path, model, optimizer, before_loop=step) == 6


def test_an_optimizers_state_may_be_created_before_the_loop_has_a_length(tmp_path):
    model, optimizer = new(0.01)
    with gm.Session(model, tmp_path, optimizer=optimizer, scheduler=LinearLR(optimizer)) as session:
        get_optimizer_state_dict(model, optimizer)
        assert not list(tmp_path.iterdir())
        assert next(session.steps(3)) == 0


def test_a_script_that_never_enters_its_loop_is_told(tmp_path):
    model, optimizer = new(0.01)
    with pytest.raises(RuntimeError, match="does not iterate"):
        train(tmp_path, model, optimizer, before_loop=lambda: [optimizer.step() for _ in range(20)])
