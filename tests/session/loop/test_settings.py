"""Nodes that train together compare their settings, and say what they count as samples."""

import json
from functools import partial

import pytest
import torch
from tests.patterns.waiting import until
from tests.session.loop.scripts import ROWS, Script, together
from torch.optim import lr_scheduler

import gradientmail as gm
from gradientmail import events
from gradientmail.commands import main
from gradientmail.exchange import layout
from gradientmail.mailbox.wrapped import WrappedMailbox
from gradientmail.node.diagnostics import progress


def warm_up(step, *, length):
    return min(step / length, 1.0)


def script_with(rate=0.01, kind=torch.optim.SGD, length=48, epochs=4, schedule=None, **options):
    script = Script(**options)
    script.optimizer = kind(script.model.parameters(), lr=rate)
    script.scheduler = lr_scheduler.CosineAnnealingLR(script.optimizer, length)
    if schedule == "lambda":
        script.scheduler = lr_scheduler.LambdaLR(script.optimizer, partial(warm_up, length=length))
    script.epochs = epochs
    return script


def train(script, session, meet):
    loader = session.shard(script.loader)
    for _ in session.epochs(script.epochs):
        session.rounds_seen  # noqa: B018 - it joins
        meet()
        script.epoch(loader)


def of_kind(script, kind):
    return [event for event in script.events if isinstance(event, kind)]


def status_of(folder, capsys):
    capsys.readouterr()
    main(["status", str(folder), "--json"])
    return json.loads(capsys.readouterr().out)


@pytest.mark.parametrize(
    ("first", "second", "difference"),
    [
        ({}, {"rate": 0.001}, ("optimizer.0.lr", "0.01", "0.001")),
        ({}, {"rate": 0.001, "batch_size": 4, "length": 96}, ("optimizer.0.lr", "0.01", "0.001")),
        ({}, {"kind": torch.optim.AdamW}, ("optimizer.0", "SGD", "AdamW")),
        ({}, {"length": 480}, ("scheduler.0.T_max", "48", "480")),
        ({}, {"epochs": 6, "batch_size": 4}, ("loop.epochs", "4", "6")),
        (
            {"schedule": "lambda"},
            {"schedule": "lambda", "length": 5},
            ("scheduler.0.length", "48", "5"),
        ),
        ({}, {"rate": 0.02, "accumulation": 2, "length": 24}, None),
        ({}, {"seed": 1}, None),
    ],
)
@pytest.mark.one_case
def test_both_logs_and_status_name_a_difference(first, second, difference, tmp_path, capsys):
    scripts = script_with(**first), script_with(**second)
    algorithm = gm.DiLoCo.auto(sync_every=4, fragments=2, overlap_steps=0, quorum_size=2)
    together(train, *scripts, store=tmp_path, algorithm=algorithm, scheduler=lambda x: x.scheduler)
    of_a, of_b = (of_kind(script, events.SettingsDiffer) for script in scripts)
    shown = status_of(tmp_path, capsys)
    if difference is None:
        assert (of_a, of_b, shown["status"]["setting_differences"]) == ([], [], [])
        return
    name, on_a, on_b = difference
    assert [(each.learner, each.other, each.settings[0]) for each in (*of_a, *of_b)] == [
        ("a", "b", (name, on_a, on_b)),
        ("b", "a", (name, on_b, on_a)),
    ]
    assert f"{name} is {on_a} on a and {on_b} on b" in shown["notices"][0]


class NotesRequests(WrappedMailbox):
    """Keeps the requests for the nodes' settings and departures."""

    def __init__(self):
        super().__init__(gm.MemoryMailbox())
        self.operations = []

    async def around(self, call, act):
        if call.key.startswith((layout.SETTINGS, layout.DEPARTURES)):
            self.operations.append(call.operation)
        return await act()


def test_settings_and_departures_cost_requests_per_node_and_none_per_round():
    scripts = script_with(epochs=12), script_with(epochs=12, rate=0.001)
    together(train, *scripts, store=(store := NotesRequests()))
    assert len(of_kind(scripts[0], events.SettingsDiffer)) == 1
    assert len(of_kind(scripts[0], events.RoundSeen)) > 30
    # A node stores its settings, reads the other's, lists the departures and stores its own.
    # The node that leaves last may also list and read the other's.
    assert 8 <= len(store.operations) <= 12


def test_numbers_that_scale_with_the_batch_size_do_not_warn(tmp_path):
    scripts = script_with(), script_with(rate=0.005, batch_size=4, length=96)
    together(train, *scripts, store=tmp_path, scheduler=lambda script: script.scheduler)
    assert len(list(tmp_path.glob("starts/settings/*"))) == 2
    assert [of_kind(script, events.SettingsDiffer) for script in scripts] == [[], []]


@pytest.mark.parametrize(("steps", "differences"), [(48, 0), (12, 1)])
def test_larger_batches_explain_fewer_steps(steps, differences, tmp_path):
    def train(script, session, meet):
        total, samples = (96, 4) if script is scripts[0] else (steps, 8)
        for _ in session.steps(total, samples=samples):
            meet()
            script.step(ROWS[:samples])

    scripts = Script(), Script()
    algorithm = gm.DiLoCo.auto(sync_every=2, fragments=2, overlap_steps=0, quorum_size=2)
    together(train, *scripts, store=tmp_path, algorithm=algorithm)
    assert [len(of_kind(script, events.SettingsDiffer)) for script in scripts] == [differences] * 2


def test_while_rates_differ_that_is_the_problem_and_no_node_is_blamed(tmp_path, capsys):
    def train(script, session, meet):
        for step in session.steps(120):
            meet()
            script.step()
            if step > 80 and script is scripts[0] and not shown:
                shown.update(status_of(tmp_path, capsys))

    shown = {}
    scripts = script_with(rate=0.01), script_with(rate=0.0001), script_with(rate=0.0001)
    algorithm = gm.DiLoCo(4, 2, overlap_steps=0, quorum_size=3, flush_on_close=True)
    together(train, *scripts, store=tmp_path, algorithm=algorithm)
    assert shown["status"]["learners"][0]["scaled"] > 0
    assert [text for text in shown["problems"] if "norm" in text] == []
    assert "0.01 on a and 0.0001 on b" in shown["problems"][0]
    assert [of_kind(script, events.DeltaTooLong) for script in scripts] == [[]] * 3


def test_a_node_that_has_left_is_not_compared(tmp_path, capsys):
    for name, rate, steps in (("wrong", 0.1, 12), ("right", 0.01, 40)):
        script = script_with(rate=rate)
        algorithm = gm.DiLoCo(4, 2, overlap_steps=0, flush_on_close=True)
        with script.session(tmp_path, learner_id=name, algorithm=algorithm) as session:
            for step in session.steps(100):
                script.step()
                if step == steps:
                    assert status_of(tmp_path, capsys)["status"]["setting_differences"] == []
                    break
    assert of_kind(script, events.SettingsDiffer) == []


def test_a_finished_run_accepts_a_restart_with_another_schedule_length(tmp_path):
    for length in (48, 100):
        script = script_with(length=length)
        session = script.session(tmp_path, scheduler=script.scheduler)
        train(script, session, lambda: None)
        session.close()
    assert of_kind(script, events.RunResumed)[0].state == "finished"


@pytest.mark.parametrize(
    ("loop", "so_far", "speed"),
    [
        ("steps", "48 steps so far", "steps/s"),
        ("samples", "384 samples so far", "samples/s"),
        ("late loader", "4.00 epochs so far", "epochs/h"),
    ],
)
def test_messages_name_what_the_run_counts(loop, so_far, speed, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(progress, "FIRST_SECONDS", 0.0)
    script = Script()
    algorithm = gm.DiLoCo(4, 2, overlap_steps=0, flush_on_close=True)
    with script.session(tmp_path, algorithm=algorithm) as session:
        if loop == "late loader":
            for _ in session.epochs(4):
                session.seed  # noqa: B018 - it joins
                script.epoch(session.shard(script.loader))
        else:
            for _ in session.steps(48, samples=8 if loop == "samples" else 1):
                script.step(ROWS[:8])
    until(lambda: of_kind(script, events.Closed))
    (closed,) = of_kind(script, events.Closed)
    assert (closed.reason, closed.speedup) == ("finished", None)
    assert speed in str(closed)
    assert speed in str(of_kind(script, events.TrainingProgress)[-1])
    capsys.readouterr()
    main(["status", str(tmp_path)])
    shown = capsys.readouterr().out
    assert so_far in shown
    assert ("samples" in shown.replace("total_samples", "")) == (loop == "samples")


def test_only_the_creator_says_that_it_averages_statistics(tmp_path, caplog):
    caplog.set_level("INFO", logger="gradientmail")
    for _ in range(2):
        with Script().session(tmp_path) as session:
            assert session.rounds_seen == -1
    assert len([text for text in caplog.messages if "batch norm" in text]) == 1
