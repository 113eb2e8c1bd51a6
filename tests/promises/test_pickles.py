"""Options that a release pickled or wrote as JSON, for example into a checkpoint, still load."""

import json
import pickle

import pytest
from tests.promises.interface import RELEASES
from tests.promises.values import values
from tests.recordings import GOLDEN

import gradientmail as gm
from gradientmail.algorithm.diloco import given
from gradientmail.upgrade.options import PICKLED


class Other:
    """Stands for the events and reports that some recordings hold too."""

    def __setstate__(self, state):
        pass


class OnlyOptions(pickle.Unpickler):
    def find_class(self, module, name):
        is_other = module.startswith("gradientmail") and "algorithm" not in module
        return Other if is_other else super().find_class(module, name)


@pytest.mark.parametrize("release", RELEASES)
def test_pickled_options_ask_for_the_same_as_in_their_release(release):
    with (GOLDEN / f"version-{release}" / "values.pickle").open("rb") as file:
        loaded = [value for value in OnlyOptions(file).load() if isinstance(value, gm.DiLoCo)]
    assert loaded
    expected = list(values())[: len(loaded)]
    assert loaded == expected
    assert list(map(given, loaded)) == list(map(given, expected))


def test_options_are_pickled_by_name():
    assert pickle.loads(pickle.dumps(list(values()))) == list(values())
    assert b"raises_rate" in pickle.dumps(gm.DiLoCo())


@pytest.mark.parametrize("release", RELEASES[RELEASES.index("0.3.0") :])
def test_options_that_a_release_wrote_as_json_ask_for_the_same(release):
    rows = json.loads((GOLDEN / f"version-{release}" / "options.json").read_text("utf-8"))
    loaded = [gm.DiLoCo.from_json(row) for row in rows]
    assert len(loaded) >= 7
    for found, expected in zip(loaded[:11], values(), strict=False):
        assert found == expected


def test_a_sessions_pickled_options_still_leave_the_outer_lr_to_the_run():
    of_run = gm.DiLoCo.auto(fragments=8)
    state = {name: getattr(of_run, name, True) for name in PICKLED} | {"automatic": ("sync_every",)}
    loaded = object.__new__(gm.DiLoCo)
    loaded.__setstate__(list(state.values()))
    assert loaded.automatic == ("sync_every", "outer_lr")


def test_a_plain_run_that_was_given_recipes_opens():
    momentum = {"limit": 0.9, "warmup": 60, "needs": "version 0.10.0 or newer"}
    row = {"sync_every": 4, "fragments": 2, "outer_momentum": momentum, "recipes": True, "rules": 2}
    assert gm.DiLoCo.from_json(row) == gm.DiLoCo(4, 2)


@pytest.mark.parametrize(
    ("module", "name"),
    [("merge_rules", "Rda"), ("merge_rules", "Sum"), ("partition", "ByBytes"), ("diloco", "Rda")],
)
def test_a_choice_loads_under_each_name_that_it_was_pickled_with(module, name):
    """A program that had not used ``DiLoCo`` yet has named the class's own module."""
    found = pickle.loads(f"cgradientmail.algorithm.{module}\n{name}\n.".encode())
    assert found is getattr(gm, name)
