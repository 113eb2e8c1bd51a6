"""``status`` names the harmless causes of what it sees in the deltas and the loss."""

import asyncio
from dataclasses import replace

import pytest
from tests.operations.test_status_of_pauses import after

from gradientmail import events
from gradientmail.commands.status import as_text
from gradientmail.operations.diagnosis import problems


def verdict(**changes):
    """The last line of ``status`` for a healthy run with these changes."""

    async def scenario(world, a, b):
        await asyncio.gather(a.train(40), b.train(40))
        return a, b

    status = replace(after(scenario)[0], **({"cosine": 0.1, "first_cosine": 0.1} | changes))
    now = status.committed_at
    return as_text("run", status, problems(status, now), now).splitlines()[-1]


@pytest.mark.parametrize(
    ("recent", "first", "start"),
    [
        (0.95, 0.96, "All learners move in the same direction (cosine 0.950). That is normal"),
        (0.995, 0.5, "PROBLEM  All learners move in the same direction (cosine 0.995): they"),
        (0.95, 1.0, "PROBLEM  All learners move in the same direction (cosine 1.000 in the first"),
        (0.9, 0.96, "nothing is wrong"),
    ],
)
def test_learners_on_their_own_data_agree_early_in_training(recent, first, start):
    """A small GPT-2 on disjoint text has cosines of 0.94 to 0.96 during its warmup."""
    assert verdict(cosine=recent, first_cosine=first).startswith(start)


def test_large_batches_are_named_as_a_reason_for_parallel_deltas():
    for text in (verdict(cosine=0.995), str(events.DeltasParallel(rounds=(0, 2), cosine=0.995))):
        assert "with large batches" in text


def test_a_harder_shard_is_named_as_a_reason_for_a_rising_loss():
    losses = tuple(enumerate([1.85] * 12 + [2.86] * 12))
    text = verdict(losses=losses, loss_trend=losses)
    assert "it was 1.85. That is normal if the learners have moved on to harder data" in text
    assert "If a held-out loss keeps rising, lower the learning rate" in text
