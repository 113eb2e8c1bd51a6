"""Evaluations on their way from a loop to ``status`` and ``report``, and runs side by side."""

import asyncio
import shlex
from pathlib import Path

import numpy as np
import pytest
from tests.commands.histories import evaluate, history, plant
from tests.commands.test_report import data_of, drawn
from tests.core.syncer.history import records
from tests.core.syncer.worlds import World
from tests.evaluations import evaluations_in
from tests.session.models import QUICK
from tests.simulator.virtual_time import run_virtual

import gradientmail as gm
from gradientmail.core.exchange import layout
from gradientmail.features.metrics.evaluations import Evaluation, EvaluationLog, summarize
from gradientmail.features.metrics.keys import (
    EVALUATIONS_ALL,
    EVALUATIONS_NEWEST,
    new_evaluations_key,
)
from gradientmail.mailbox.wrapped import WrappedMailbox

MARKUP = "<img src=x onerror=labels=0>&"


def session(**options):
    model = {"w": np.ones(3, np.float32)}
    algorithm = gm.DiLoCo(2, 1, overlap_steps=0)
    return gm.Session(model, "run", algorithm=algorithm, learner_id="a", **QUICK, **options)


def shown(cli):
    found = cli("status run --json").json["status"]["evaluations"]
    return [(row["name"], row["value"], row["model"], row["round"]) for row in found]


def page():
    return Path("run.html").read_text("utf-8")


@pytest.mark.full_size
def test_metrics_of_step_are_shown_however_long_ago_they_came(cli):
    rare = {0: {"bleu": 7}, 4: {"held_out": 2.5}, 8: {"held_out": 1.25}}
    with session() as node:
        for step in range(70):
            node.step(samples=1, loss=1.0, metrics={"rate": 0.5} | rare.get(step, {}))
    assert shown(cli) == [("held_out", 1.25, "", 3), ("bleu", 7, "", -1)]
    cli("report run")
    name, (line,) = data_of(page())["evaluations"][0]
    assert (name, line["points"]) == ("held_out", [[1, 2.5], [3, 1.25]])
    assert [name for name, _ in data_of(page())["metrics"]] == ["rate"]
    assert cli("verify run").status == 0


class SlowSnapshots(WrappedMailbox):
    async def around(self, call, act):
        if call.operation == "put_if_absent" and call.key.startswith(layout.SNAPSHOTS):
            await asyncio.sleep(30)
        return await act()


@pytest.mark.full_size
def test_a_metric_arrives_although_its_snapshot_misses_the_round():
    async def main():
        world = World(gm.DiLoCo(8, 2))
        quick = world.node("a")
        slow = world.node("b", wrap=SlowSnapshots)
        await quick.join()
        training = asyncio.ensure_future(quick.train(600))
        await slow.join()
        await slow.train(20)
        slow.learner.metrics.note({"held_out": 1.5})
        await asyncio.gather(slow.train(580), training)
        await asyncio.gather(quick.kill(), slow.kill())
        assert "held_out" not in str(records(world.archive))
        return await EvaluationLog(world.store.view(), quick.node.exchange.run_id).summary()

    assert [(evaluation.learner, evaluation.value) for evaluation in run_virtual(main)] == [
        ("b", 1.5)
    ]


def test_an_evaluation_says_whose_model_it_is_of(cli):
    with session() as node:
        for _ in range(6):
            node.step(samples=1)
        node.log_evaluation({"val_loss": np.float32(3)}, commit=1)
        node.log_evaluation({"val_loss": np.nan})
    assert shown(cli) == [("val_loss", 3, "commit", 1), ("val_loss", None, "node", 2)]
    assert "val_loss NaN (the model of a" in cli("status run").out
    node.log_evaluation({"val_loss": 2})
    assert shown(cli) == [("val_loss", 2, "commit", 2)]
    assert len(evaluations_in("run")) == 3


def test_a_bad_argument_raises_and_a_refusing_store_only_warns(monkeypatch):
    async def refuse(*_):
        raise gm.MailboxRefused("no room")

    events = []
    (node := session(callbacks=[events.append])).close()
    with pytest.raises(ValueError, match="'a' must be one number"):
        node.log_evaluation({"a": np.ones(2)})
    with pytest.raises(ValueError, match="commit"):
        node.log_evaluation({"a": 1}, commit=True)
    monkeypatch.setattr(gm.FilesystemMailbox, "put_if_absent", refuse)
    node.log_evaluation({"a": 1})
    assert "no room" in str(events[-1])


def test_status_gives_the_age_and_passes_over_damage(cli):
    history()
    evaluate({3: 2.5}, ago=3 * 3600)
    for prefix in (EVALUATIONS_ALL, EVALUATIONS_NEWEST):
        plant(new_evaluations_key(prefix), b'{"run":')
    assert "eval_loss 2.5 (the global weights at round 3, 3.0 h ago)" in cli("status run").out
    assert cli("report run").status == 0


def test_a_rare_metric_comes_after_the_training_loss(cli):
    history()
    evaluate({30: 0.7}, "grad_norm", model="")
    evaluate({30: 31.0}, "rouge")
    text = cli("status run -v").out
    assert text.index("rouge 31") < text.index("training loss") < text.index("grad_norm 0.7")
    cli("report run")
    data = data_of(page())
    assert [name for name, _ in data["facts"][:2]] == ["training loss", "rouge, the global weights"]
    assert [name for name, _ in data["rare_metrics"]] == ["grad_norm"]


def test_the_report_begins_with_the_runs_own_metric(cli):
    algorithm = gm.DiLoCo(2, 1, overlap_steps=0, best_metric="ndcg", best_mode="max")
    with gm.Session({"w": np.ones(3, np.float32)}, "run", algorithm=algorithm, **QUICK) as node:
        node.step(samples=1, loss=1.0)
        node.step(samples=1, loss=1.0)
    node.log_evaluation({"accuracy": 0.5, "eval_loss": 0.5, "ndcg": 0.5})
    cli("report run")
    data = data_of(page())
    assert [name for name, _ in data["facts"][:2]] == ["training loss", "ndcg, the global weights"]
    assert [name for name, _ in data["evaluations"]] == ["ndcg", "eval_loss", "accuracy"]


def test_a_kept_round_has_the_nearest_held_out_loss_or_else_a_wide_mean(cli):
    history(70, loss=lambda number: 2.5 if number % 2 else 1.5, older_models=3)
    evaluate({69: 9.0})  # says nothing about the older states
    assert cli("status run --json").json["status"]["kept"] == [[31, 2], [55, 2], [63, 2]]
    assert "55  mean training loss 2 in rounds 24 to 55" in cli("status run -v").out
    evaluate({20: 4.0, 30: 3.0, 40: 2.8, 63: 2.6}, model="node")
    evaluate({63: 2.7})
    assert cli("status run --json").json["status"]["kept"] == [[31, 3], [55, None], [63, 2.7]]
    assert "31  eval_loss 3 at round 30" in cli("status run -v").out


def test_the_summary_outlines_a_long_curve_in_bounded_space():
    summary = []
    for start in range(0, 10_000, 100):
        batch = [Evaluation("val_loss", 1.0, "a", start + offset, 0.0) for offset in range(100)]
        summary = summarize(summary + batch)
    assert [found.round for found in summary] == [*range(0, 9900, 128), *range(9900, 10_000)]


@pytest.fixture
def runs():
    """Rounds take 10 s. ``one`` ends at 2 after 400 s, which the other passes after 150 s."""
    history(learners=lambda _: "a")
    evaluate({9: 4.0, 19: 3.0, 39: 2.0})
    Path("run").rename("one")
    history(learners=lambda _: "abc", loss=lambda number: 3 - 3 * number / 100)
    evaluate({9: 2.5, 19: 1.5, 39: 1.0})
    Path("run").rename(MARKUP)
    return f"one {shlex.quote(MARKUP)}"


def test_runs_are_compared_at_the_loss_that_all_have_reached(runs, cli):
    assert "eval_loss 2," in cli(f"report {runs}").err
    assert data_of(page())["table"][1:] == [
        ["one", "1", "7 min", "1.00", "3,200", "2", "the global weights"],
        [MARKUP, "3", "2 min", "2.67", "3,600", "1", "the global weights"],
    ]


@pytest.mark.full_size
def test_the_last_commits_of_three_trainers_do_not_hide_the_way_there(runs, cli):
    history()
    evaluate({4: 3.0, 9: 2.0, 19: 1.5, 29: 1.2}, model="node")
    evaluate({37: 1.0, 38: 1.0, 39: 1.0})
    cli("report one run")
    assert data_of(page())["table"][2][3] == "4.00"


def test_commits_choose_the_target_and_the_whole_curve_gives_the_crossing(runs, cli):
    """The run falls like ``one``, and then overfits."""
    history(80)
    evaluate({9: 4.0, 19: 3.0, 39: 2.0, 59: 2.2}, model="node")
    evaluate({79: 2.5})
    assert "eval_loss 2.5," in cli("report one run").err
    assert data_of(page())["table"][2][2:6] == ["5 min", "1.00", "4,800", "2.5"]


def test_a_run_that_was_first_evaluated_below_the_target_gets_no_speedup(runs, cli):
    history()
    evaluate({29: 1.0})
    cli("report one run")
    assert data_of(page())["table"][2][2:5] == ["<5 min", "-", "<4,800"]


def test_without_a_shared_evaluation_the_training_loss_decides(runs, cli):
    history()
    assert "training loss of 2.61" in cli(f"report {runs} run").err
    assert [row[3] for row in data_of(page())["table"][1:]] == ["1.00", "2.79", "1.00"]
    ended = cli(f"report {runs} --metric bleu")
    assert (ended.status, "eval_loss" in ended.err) == (2, True)


@pytest.mark.parametrize("width", [1400, 390])
@pytest.mark.full_size
def test_a_browser_draws_the_runs_together_and_their_names_stay_text(runs, width, cli, tmp_path):
    cli(f"report {runs}")
    found = drawn(page(), tmp_path, width)
    assert len(found["pixels"]) == 4
    assert min(found["pixels"]) > 50
    assert {"2 min", "6 min"} <= set(found["labels"])
    assert found["text"].count(MARKUP) == 5  # in the table, and beside each chart
    assert found["wide"] <= found["window"] <= width


@pytest.mark.full_size
def test_a_browser_draws_the_evaluations_right_after_the_loss(cli, tmp_path):
    history()
    evaluate({5: 70.0, 30: 90.0}, MARKUP)
    cli("report run")
    found = drawn(page(), tmp_path, 1400)
    text = found["text"]
    assert text.index("Training loss") < text.rindex(MARKUP) < text.index("accuracy")
    assert (len(found["pixels"]), "85" in found["labels"]) == (7, True)
