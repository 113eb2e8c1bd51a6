"""Events as curves and as JSON lines."""

import json
import math
from pathlib import Path

import pytest
from tests.events.test_events import one_of_each
from tests.integrations import kit
from torch.utils.tensorboard import SummaryWriter

from gradientmail import events
from gradientmail.events.metrics import PREFIX, metrics_of


def seen(number, loss):
    fixed = {"fragment": 0, "version": 1, "learners": ("a", "b"), "rejected": (), "cosine": None}
    return events.RoundSeen(round=number, loss=loss, **fixed)


def test_tensorboard_has_every_round_when_the_session_ends():
    with SummaryWriter("logs") as writer:
        write = events.to_tensorboard(writer)
        write(seen(0, 2.5))
        write(seen(1, None))
        write(events.Closed(learner="a", rounds_seen=1, clean=True))
        assert kit.curves("logs") == {
            "gradientmail/learners": {0: 2, 1: 2},
            "gradientmail/loss": {0: 2.5},
        }


@pytest.mark.parametrize("commit", [True, False])
def test_wandb_keeps_the_steps_of_the_loop_without_commit(wandb, commit):
    with wandb.init() as run:
        write = events.to_wandb(run, commit=commit)
        for number in range(3):
            write(seen(number, 2.5))
        run.log({"mine": 7}, step=1, commit=True)
        assert (run.summary["gradientmail/round"], run.summary["gradientmail/loss"]) == (2, 2.5)
        assert run.summary.get("mine") == (None if commit else 7)


def test_every_event_is_appended_as_a_line_of_strict_json():
    all_events = [*one_of_each(), events.LearnerLeft(learner='a\n"b')]
    all_events.append(seen(3, math.nan))
    for event in all_events:
        events.to_json_lines("logs/events.jsonl")(event)
    lines = Path("logs/events.jsonl").read_text().splitlines()
    read = [json.loads(line, parse_constant=pytest.fail) for line in lines]
    assert [(row["event"], row["message"]) for row in read] == [
        (type(event).__name__, str(event)) for event in all_events
    ]
    assert (read[-1]["learners"], read[-1]["loss"]) == (["a", "b"], None)


def test_wrong_destinations_are_refused_at_once():
    with pytest.raises(TypeError, match="SummaryWriter"):
        events.to_tensorboard("logs")
    with pytest.raises(TypeError, match=r"wandb\.init"):
        events.to_wandb(None)
    with pytest.raises(IsADirectoryError):
        events.to_json_lines(".")


def test_the_page_explains_every_metric():
    table = (kit.ROOT / "docs/watching.md").read_text("utf-8").split("\n## Logging")[1]
    table = table.split("\n## ")[0]
    names = {name.removeprefix(PREFIX) for event in one_of_each() for name in metrics_of(event)}
    assert len(names) > 5
    assert [name for name in names if f"`{name}`" not in table] == []
