"""The best state of a run, and its end, as the commands see them."""

import threading
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import gradientmail as gm

PLAIN = {"sync_every": 2, "fragments": 2, "overlap_steps": 0, "outer_lr": 1.0, "outer_momentum": 0}
THIN = {"commit_dtype": "F32", "full_every": 4}


def new_model():
    return {name: np.zeros(size, np.float32) for name, size in {"a": 9, "b": 5}.items()}


def session_of(model, **options):
    algorithm = gm.DiLoCo(**PLAIN | options)
    return gm.Session(model, "run", algorithm=algorithm, learner_id="a", poll_interval=0.005)


def train(losses, steps=60, **options):
    """Each step is a round. Returns the commit that the model held at each step."""
    model = new_model()
    held = {}
    with session_of(model, **options) as session:
        for step in range(steps):
            for name in model:
                model[name] += 1
            session.step(samples=1)
            held[step] = new_model()
            number = gm.align(held[step], "run")
            if step in losses:
                assert number == step
                session.log_evaluation({"eval_loss": losses[step]})
    return held


def assert_equal(model, expected):
    assert {name: array[0] for name, array in model.items()} == {
        name: array[0] for name, array in expected.items()
    }


@pytest.mark.parametrize("options", [{}, THIN], ids=["whole", "thin"])
def test_export_and_fork_give_the_state_of_the_lowest_loss(cli, options):
    held = train({4: 0.9, 10: 0.5, 20: 0.7, 50: 0.6}, **options)
    status = cli("status run --json").json["status"]
    assert (status["best"]["round"], status["best"]["value"]) == (12, 0.5)
    assert 12 not in dict(status["kept"])
    assert "round 12, nearest to eval_loss 0.5" in cli("status run -v").out

    assert cli("export run best.safetensors --best").status == 0
    assert_equal(load_file("best.safetensors"), held[12])
    assert cli("fork run second --best").status == 0
    forked = new_model()
    gm.align(forked, "second")
    assert_equal(forked, held[12])
    assert cli("verify run").status == 0
    assert cli("report run").status == 0
    assert "best: round 12" in Path("run.html").read_text("utf-8")


@pytest.mark.parametrize(("evaluated", "kept"), [(8, 8), (9, 12), (11, 12), (39, 40)])
def test_the_best_state_is_the_first_that_contains_the_evaluated_steps(cli, evaluated, kept):
    model = new_model()
    with session_of(model, sync_every=4, fragments=1) as session:
        for step in range(1, 41):
            model["a"] += 1
            session.step(samples=1)
            if step == evaluated:
                session.log_evaluation({"eval_loss": 0.5})
    assert cli("export run best.safetensors --best").status == 0
    assert load_file("best.safetensors")["a"][0] == kept


def test_a_former_best_state_is_swept(cli):
    train({4: 0.9, 10: 0.5})
    for number in (4, 5, 6):
        assert "no longer stored" in cli(f"export run old.safetensors --round {number}").err


def test_an_evaluation_after_the_last_round_can_be_the_best(cli):
    train({10: 0.5})
    with session_of(new_model()) as session:
        pass
    session.log_evaluation({"eval_loss": 0.4, "test_loss": 0.1})
    assert "round 59, with eval_loss 0.4" in cli("export run best.safetensors --best").out


def test_an_evaluation_after_close_survives_a_restart(cli):
    train({4: 0.5}, steps=10)
    with session_of(new_model()) as session:
        gm.align(held := new_model(), "run")
    session.log_evaluation({"eval_loss": 0.1})
    train({}, steps=30)
    assert "round 9, with eval_loss 0.1" in cli("export run best.safetensors --best").out
    assert_equal(load_file("best.safetensors"), held)


@pytest.mark.parametrize(
    ("names", "options", "chosen"),
    [
        (["test_loss", "val_kl_loss", "val_loss"], {}, ("val_loss", 1)),
        (["test_loss", "val_b_loss", "val_a_loss"], {}, ("val_b_loss", 1)),
        (["val_loss", "wer"], {"best_metric": "wer"}, ("wer", 1)),
        (["val_loss", "f1"], {"best_metric": "f1", "best_mode": "max"}, ("f1", 3)),
    ],
)
def test_the_validation_loss_or_the_option_selects_the_best_state(cli, names, options, chosen):
    with session_of(new_model(), **options) as session:
        for value in (2, None, 1, None, 3, None, 2, None):
            session.step(samples=1, metrics=value and dict.fromkeys(names, value))
    session_of(new_model()).close()  # a node without the option follows the run
    best = cli("status run --json").json["status"]["best"]
    assert (best["name"], best["value"]) == chosen


@pytest.mark.parametrize(
    ("names", "options", "told"),
    [
        (["val_loss", "val_accuracy"], {}, []),
        (["test_loss", "val_loss"], {}, ["val_loss"]),
        (["test_loss", "val_loss"], {"best_metric": "test_loss"}, []),
    ],
)
def test_a_choice_among_several_losses_is_logged_once(names, options, told, caplog):
    caplog.set_level("INFO", logger="gradientmail")
    with session_of(new_model(), **options) as session:
        for value in (3, 2, 1):
            session.step(samples=1)
            session.log_evaluation(dict.fromkeys(names, value))
    assert [line.split()[0] for line in caplog.messages if "best_metric" in line] == told


@pytest.mark.parametrize(("losses", "options"), [({}, {}), ({10: 0.5}, {"keep_every": 0})])
def test_without_a_best_state_export_says_what_it_takes(cli, losses, options):
    train(losses, steps=20, **options)
    ended = cli("export run best.safetensors --best")
    assert ended.status != 0
    assert "validation loss" in ended.err
    assert not Path("best.safetensors").exists()


def test_export_names_a_best_metric_that_was_never_reported(cli):
    train({2: 0.5}, steps=4, best_metric="eval_acuracy", best_mode="max")
    assert "'eval_acuracy'" in cli("export run best.safetensors --best").err


def test_a_run_that_its_script_has_ended_is_finished(cli):
    model = new_model()
    with session_of(model, total_samples=1000) as session:
        while not session.stopping:
            model["a"] += 1
            session.step(samples=1)
            if session.rounds_seen == 5:
                session.end_run()
    assert session.rounds_seen == 5
    status = cli("status run")
    assert status.status == 0
    assert "the run is finished" in status.out
    assert cli("verify run").status == 0
    assert Path("run/rounds/0000000006.json").read_text("utf-8") == '{"sealed":true}'
    assert cli("list run --json").json[0]["round"] == gm.align(new_model(), "run") == 5
    for command in ("export run model.safetensors", "report run", "fork run second"):
        assert cli(command).status == 0


def test_a_stopped_run_is_not_called_finished(cli):
    model = new_model()
    with session_of(model, total_samples=100_000) as session:
        assert cli("stop run --at-round 3").status == 0
        while not session.stopping:
            model["a"] += 1
            session.step(samples=1)
    status = cli("status run")
    assert status.status == 0
    assert "finished" not in status.out
    assert "start its nodes again" in status.out


def test_a_run_can_be_ended_before_its_first_round_and_from_a_callback(cli):
    ended = threading.Event()

    def end_at_renewal(event):
        if isinstance(event, gm.events.LeaseRenewed) and sessions and not ended.is_set():
            sessions[0].end_run()
            ended.set()

    sessions = []
    with gm.Session(new_model(), "run", callbacks=[end_at_renewal], lease_every=0.05) as session:
        sessions.append(session)
        assert ended.wait(60)
    assert Path("run/rounds/0000000000.json").exists()
    assert "the run is finished" in cli("status run").out
    for command in ("verify run", "export run model.safetensors", "delete run --yes"):
        assert cli(command).status == 0
