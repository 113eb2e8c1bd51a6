"""Only a learning rate that the script sets itself is taken for one."""

import pytest
import torch
from torch.optim.lr_scheduler import OneCycleLR

from gradientmail.session.loop import cautions
from gradientmail.session.loop.rate_watch import RateWatch
from gradientmail.session.loop.schedulers import move_to
from gradientmail.session.loop.script_schedulers import Schedulers


@pytest.mark.parametrize("is_by_hand", [False, True])
def test_a_step_of_two_updates_may_be_repeated_at_the_end_of_a_schedule(is_by_hand):
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), 0.1)
    scheduler = OneCycleLR(optimizer, 0.1, 20)
    warned = []
    watch = RateWatch(Schedulers([scheduler]), lambda habit, _: warned.append(habit))
    for repeat in range(3):
        move_to(scheduler, 17, scheduler.step)
        watch.before_step(optimizer, is_idle=False)
        for _ in range(2):
            optimizer.step()
            watch.after_step(optimizer)
            if not is_by_hand:
                scheduler.step()
        if is_by_hand:
            optimizer.param_groups[0]["max_lr"] = 1 + repeat
    assert warned == [cautions.OWN_COUNTER] * is_by_hand
