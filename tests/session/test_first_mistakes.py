"""What a new user types first either works, or gets an error that shows the right spelling."""

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.commands import main


@pytest.mark.parametrize("names", ["a", "ab"])
def test_the_documented_defaults_join_a_default_run_of_few_tensors(names):
    model, box = {name: np.ones(2, "f") for name in names}, gm.MemoryMailbox()
    gm.Session(model, box).close()
    with gm.Session(model, box, algorithm=gm.DiLoCo(100, 8, sync_warmup=10)) as session:
        assert session.algorithm.fragments == len(names)


@pytest.mark.parametrize(
    ("given", "advice"),
    [
        ({"algorithm": gm.DiLoCo}, r"write DiLoCo\(\)"),
        ({"scratch": "none"}, "without quotes"),
        ({"scratch": "$SCRATCH/x"}, "expandvars"),
    ],
)
def test_the_error_shows_the_spelling(given, advice):
    with pytest.raises((TypeError, ValueError), match=advice):
        gm.Session({"w": np.ones(2, "f")}, gm.MemoryMailbox(), **given)


def test_the_doctors_period_follows_its_fragments(capsys):
    assert main(["doctor", "--fragments", "200", "--json"]) == 0
    assert '"sync_every": 200' in capsys.readouterr().out
