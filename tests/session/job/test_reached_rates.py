"""A learning rate that the run has itself reached is no difference."""

import pytest
import torch
from tests.session.job.test_one_job import OPTIONS

import gradientmail as gm
from gradientmail.features.admission.reached_rates import ReachedRates


def train(folder, rate, epochs, *, checkpoint=None, is_annealed=False, **options):
    """Train these ``epochs`` of nine, and decay the rate. Return the optimizer's state."""
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), rate)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 54) if is_annealed else None
    if checkpoint:
        optimizer.load_state_dict(checkpoint)
    options |= {"algorithm": OPTIONS, "poll_interval": 0.01, "scheduler": scheduler}
    with gm.Session(model, folder, optimizer=optimizer, **options) as session:
        loader = session.shard(torch.utils.data.DataLoader(torch.ones(24, 2), 4))
        for _ in zip(range(epochs), session.epochs(9), strict=False):
            for inputs in loader:
                optimizer.zero_grad()
                model(inputs).sum().backward()
                optimizer.step()
                if scheduler:
                    scheduler.step()
            if not scheduler:
                optimizer.param_groups[0]["lr"] *= 0.8
    return optimizer.state_dict()


@pytest.mark.parametrize("epochs", [1, 3])
def test_a_script_may_build_its_optimizer_with_the_rate_that_it_has_saved(tmp_path, epochs):
    saved = train(tmp_path, 0.01, epochs)["param_groups"][0]["lr"]
    with pytest.raises(gm.RunConfigMismatch, match=r"lr is 0\.001 here"):
        train(tmp_path, 0.001, 1)
    train(tmp_path, saved, 1)
    train(tmp_path, 0.008, 1)  # an older checkpoint
    train(tmp_path, 0.01, 9)


def test_the_rates_before_a_stated_change_are_differences(tmp_path):
    train(tmp_path, 0.01, 2)
    train(tmp_path, 0.1, 1, changes=["lr"])
    with pytest.raises(gm.RunConfigMismatch, match=r"lr is 0\.008 here"):
        train(tmp_path, 0.008, 1)


def test_a_loaded_optimizer_shows_that_its_rate_comes_from_a_schedule(tmp_path):
    state = train(tmp_path, 0.01, 2, is_annealed=True)
    saved = state["param_groups"][0]["lr"]
    with pytest.raises(gm.RunConfigMismatch, match=r"lr is 0\.009 here"):
        train(tmp_path, 0.009, 1, checkpoint=state, is_annealed=True)
    train(tmp_path, saved, 9, checkpoint=state, is_annealed=True)


def test_a_reached_rate_is_refused_if_a_scheduler_would_decay_it_again(tmp_path):
    train(tmp_path, 0.01, 2)
    with pytest.raises(gm.RunConfigMismatch, match=r"lr is 0\.008 here"):
        train(tmp_path, 0.008, 1, is_annealed=True)


def test_only_lasting_rates_are_recorded_and_the_next_decay():
    rates = iter([8.0, 8.0, 7.0, 6.0, 4.0, 4.0, 4.0])
    recorded = []
    watch = ReachedRates(lambda: [next(rates)], recorded.append)
    for _ in range(6):
        watch.note_step()
    assert sorted(recorded) == [2.0, 4.0]
