"""Callbacks, commands' runs and checkpoints that a release has stored still load and go on."""

import json
import pickle
import shutil

import pytest
from tests.integrations import kit, test_lightning, test_transformers
from tests.promises.checkpoints import TRAINERS, resumed
from tests.promises.commands import run_script, tokens_of_files
from tests.promises.interface import RELEASES, broken_promises
from tests.recordings import GOLDEN

SINCE_THE_COMMAND = RELEASES[RELEASES.index("0.6.0") :]


def test_every_documented_name_works_as_before_or_has_an_upgrade_step():
    assert broken_promises("trainers") == []


@pytest.mark.parametrize("release", RELEASES[1:])
@pytest.mark.parametrize(
    ("name", "train"),
    [("transformers", test_transformers.trained), ("lightning", test_lightning.fitted)],
)
def test_a_callback_that_a_release_has_pickled_still_trains(release, name, train):
    pickles = pickle.loads((GOLDEN / f"version-{release}" / "callbacks.pickle").read_bytes())
    train(pickle.loads(pickles[name]))
    assert kit.participants()


@pytest.mark.parametrize("release", SINCE_THE_COMMAND)
def test_a_command_goes_on_with_the_same_rows_and_rates(release, tmp_path):
    recorded = GOLDEN / f"version-{release}" / "command"
    expected = json.loads((recorded / "next.json").read_text("utf-8"))
    found = run_script(shutil.copytree(recorded / "run", tmp_path / "run"))
    assert found["steps"] == expected["steps"]
    assert found["weight"] == pytest.approx(expected["weight"], rel=1e-3)


@pytest.mark.parametrize("release", SINCE_THE_COMMAND)
def test_training_files_give_the_same_tokens(release):
    recorded = GOLDEN / f"version-{release}" / "training_files.json"
    assert tokens_of_files() == json.loads(recorded.read_text("utf-8"))


@pytest.mark.filterwarnings("ignore")  # Lightning warns that the folder has moved
@pytest.mark.parametrize("release", RELEASES[RELEASES.index("0.8.0") :])
@pytest.mark.parametrize("trainer", TRAINERS)
def test_a_checkpoint_resumes_as_it_did_in_its_release(release, trainer, tmp_path):
    recorded = GOLDEN / f"version-{release}" / "checkpoints" / trainer
    expected = json.loads((recorded / "next.json").read_text("utf-8"))
    found = resumed(recorded, tmp_path)
    for step, then in zip(found["steps"], expected["steps"], strict=True):
        assert (step["rows"], step["rate"]) == (then["rows"], pytest.approx(then["rate"]))
    assert found["weights"] == pytest.approx(expected["weights"], rel=1e-3)
