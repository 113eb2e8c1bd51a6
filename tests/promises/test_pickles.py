"""Options and events that an earlier version pickled, for example into a checkpoint, still load."""

import pickle
from pathlib import Path

import gradientmail as gm
from gradientmail.verification import Report

RECORDED = Path(__file__).parents[1] / "golden" / "version-0.1.0" / "values.pickle"
VALUES = [
    gm.DiLoCo(sync_every=4, fragments=2),
    gm.events.LearnerMissing(learner="a", rounds=(3, 4), missed=2, rejected=(), why="late"),
    gm.events.RoundSeen(round=1, fragment=1, version=1, learners=("a",), rejected=(), cosine=0.5),
    Report(rounds=1, objects=2, payloads=3, recomputed=4, consistent=5, strays=(), violations=()),
]


def test_fields_that_were_added_later_get_their_defaults():
    assert pickle.loads(RECORDED.read_bytes()) == VALUES


def test_fields_that_are_stored_keep_their_values():
    values = [gm.DiLoCo(sync_warmup=3), gm.events.LearnerLeft(learner="a", among=("a", "b"))]
    assert pickle.loads(pickle.dumps(values)) == values
